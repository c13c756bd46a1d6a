//! Fits the details of `trued status` on one screen. Performs no I/O.
//!
//! The summary lines must stay visible even when many things fail. The longest list is trimmed
//! first, so that forty unreachable fileservers do not hide one circuit breaker.

/// Details of one kind, most important first. Each entry consists of whole lines and is never
/// split.
pub(super) type DetailList = Vec<String>;

/// Drops entries until the lists fit in `lines`, reserving one line for a notice if any are
/// dropped. Returns the number dropped.
pub(super) fn fit(lists: &mut [DetailList], lines: usize) -> usize {
    let height = |list: &DetailList| list.iter().map(|entry| entry.lines().count()).sum::<usize>();
    let mut dropped = 0;
    while lists.iter().map(height).sum::<usize>() + usize::from(dropped > 0) > lines {
        let longest = lists.iter_mut().max_by_key(|list| (list.len() > 1, height(list)));
        if longest.and_then(Vec::pop).is_none() {
            break;
        }
        dropped += 1;
    }
    dropped
}
