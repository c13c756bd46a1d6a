//! Computes the delta from one version of an object to another.

/// The shortest match that is looked for.
const BLOCK_LEN: usize = 16;
const MAX_INSERT_LEN: usize = 0x7f;
const MAX_COPY_LEN: usize = 0x1_0000;

/// Returns `None` unless the delta has less than half the size of `target`, which is git's rule.
pub(crate) fn encode(base: &[u8], target: &[u8]) -> Option<Vec<u8>> {
    let max_len = target.len() / 2;
    let mut delta = Vec::new();
    write_size(&mut delta, base.len());
    write_size(&mut delta, target.len());

    // Most edits are in one place, and a search could mistake a repeated block for the right one.
    let prefix = common_len(base.iter(), target.iter());
    let suffix = common_len(base[prefix..].iter().rev(), target[prefix..].iter().rev());
    write_copy(&mut delta, 0, prefix)?;
    let middle = &target[prefix..target.len() - suffix];
    let blocks = BlockTable::new(if middle.len() < BLOCK_LEN { &[] } else { base });
    let mut written = 0;
    let mut at = 0;
    while let Some(block) = middle[at..].first_chunk() {
        let Some(found) = blocks.find(block) else {
            at += 1;
            if delta.len() + (at - written) > max_len {
                return None;
            }
            continue;
        };
        let before = common_len(base[..found].iter().rev(), middle[written..at].iter().rev());
        let after = common_len(base[found..].iter(), middle[at..].iter());
        write_insert(&mut delta, &middle[written..at - before])?;
        write_copy(&mut delta, found - before, before + after)?;
        at += after;
        written = at;
    }
    write_insert(&mut delta, &middle[written..])?;
    write_copy(&mut delta, base.len() - suffix, suffix)?;
    (delta.len() < max_len).then_some(delta)
}

/// The aligned blocks of a base by their hash. Of two with one hash, the earlier stays.
struct BlockTable<'a> {
    blocks: &'a [[u8; BLOCK_LEN]],
    slots: Vec<usize>,
}

impl<'a> BlockTable<'a> {
    fn new(base: &'a [u8]) -> Self {
        let blocks = base.as_chunks().0;
        let mut table = Self { blocks, slots: vec![0; (2 * blocks.len()).next_power_of_two()] };
        for (number, block) in blocks.iter().enumerate().rev() {
            let slot = table.slot(block);
            table.slots[slot] = number;
        }
        table
    }

    fn slot(&self, block: &[u8; BLOCK_LEN]) -> usize {
        const MIXER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        let hash = u128::from_le_bytes(*block).wrapping_mul(MIXER);
        let [high @ .., _, _, _, _, _, _, _, _, _, _, _, _] = hash.to_be_bytes();
        (u32::from_be_bytes(high) as usize * self.slots.len()) >> 32
    }

    /// Returns an offset of `block` in the base.
    fn find(&self, block: &[u8; BLOCK_LEN]) -> Option<usize> {
        let number = self.slots[self.slot(block)];
        (self.blocks.get(number)? == block).then_some(number * BLOCK_LEN)
    }
}

fn common_len<'a>(one: impl Iterator<Item = &'a u8>, other: impl Iterator<Item = &'a u8>) -> usize {
    one.zip(other).take_while(|(one, other)| one == other).count()
}

fn write_size(delta: &mut Vec<u8>, mut size: usize) {
    while size >= 0x80 {
        delta.push(size.to_le_bytes()[0] | 0x80);
        size >>= 7;
    }
    delta.push(size.to_le_bytes()[0]);
}

fn write_insert(delta: &mut Vec<u8>, bytes: &[u8]) -> Option<()> {
    for piece in bytes.chunks(MAX_INSERT_LEN) {
        delta.push(u8::try_from(piece.len()).ok()?);
        delta.extend_from_slice(piece);
    }
    Some(())
}

fn write_copy(delta: &mut Vec<u8>, offset: usize, len: usize) -> Option<()> {
    for start in (0..len).step_by(MAX_COPY_LEN) {
        let offset = u32::try_from(offset + start).ok()?.to_le_bytes();
        // A length of zero means the maximum.
        let len = u16::try_from(len - start).unwrap_or(0).to_le_bytes();
        let opcode = delta.len();
        delta.push(0x80);
        for (bit, byte) in offset.into_iter().chain(len).enumerate().filter(|(_, byte)| *byte != 0)
        {
            delta[opcode] |= 1 << bit;
            delta.push(byte);
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::*;
    use crate::decode::{Decoder, Object};

    #[test]
    fn scattered_edits_of_a_large_file_give_a_small_delta_that_restores_it() {
        let base: Vec<u8> =
            (0..60_000_u32).flat_map(|line| format!("line {line}\n").into_bytes()).collect();
        for cuts in [vec![], vec![0], vec![5, 1 << 16, 1 << 18, base.len() - 9]] {
            let mut target = base.clone();
            for at in cuts.iter().rev() {
                target.splice(*at..at + 9, [b'x'; 200]);
            }
            let delta = encode(&base, &target).unwrap();
            assert!(delta.len() < 100 + 220 * cuts.len(), "{}", delta.len());
            let base = Object { kind: gix_object::Kind::Blob, data: Rc::new(base.clone()) };
            assert_eq!(*Decoder::new(u64::MAX).apply(&base, &delta).unwrap().data, target);
        }
        assert_eq!(encode(&base, &[b'x'; 1_000]), None);
        assert_eq!(encode(&[], &[]), None);
    }
}
