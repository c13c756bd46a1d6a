//! What of the details of `trued status` has room on a screen. Pure.
//!
//! The worse things are, the more there is to say, and the less the first lines may scroll away. The longest list gives
//! way first, so that forty silent fileservers do not hide one brake.

/// Details of one kind, the most telling first; each is whole lines, and is shown whole or not at all.
pub(super) type List = Vec<String>;

/// Leaves out what does not fit into so many lines, of which one is then kept free to say so. Returns how many went.
pub(super) fn fit(lists: &mut [List], lines: usize) -> usize {
    let height = |list: &List| list.iter().map(|one| one.lines().count()).sum::<usize>();
    let mut gone = 0;
    while lists.iter().map(height).sum::<usize>() + usize::from(gone > 0) > lines {
        let longest = lists.iter_mut().max_by_key(|list| (list.len() > 1, height(list)));
        if longest.and_then(Vec::pop).is_none() {
            break;
        }
        gone += 1;
    }
    gone
}
