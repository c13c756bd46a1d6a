//! A map from IDs to numbers with constant-time lookup.
//!
//! Fileserver and rack IDs are sequential from 1 and number in the hundreds. A dispatch round does
//! several hundred thousand lookups, which dominated its run time with tree maps.

use std::collections::BTreeMap;
use std::marker::PhantomData;

/// IDs below this limit are stored in a vector. Higher IDs are unlikely but allowed.
const DENSE_LIMIT: usize = 1 << 16;

/// One value per ID. Unset IDs have the default value.
#[derive(Debug, Clone)]
pub struct PerId<K, T> {
    dense: Vec<T>,
    sparse: BTreeMap<i64, T>,
    key: PhantomData<K>,
}

impl<K, T> Default for PerId<K, T> {
    fn default() -> Self {
        Self { dense: Vec::new(), sparse: BTreeMap::new(), key: PhantomData }
    }
}

impl<K: Into<i64>, T: Copy + Default> PerId<K, T> {
    /// Returns the value for `id`.
    pub fn get(&self, id: K) -> T {
        let id = id.into();
        match dense_index(id) {
            Some(index) => self.dense.get(index).copied().unwrap_or_default(),
            None => self.sparse.get(&id).copied().unwrap_or_default(),
        }
    }

    /// Returns a mutable reference to the value for `id`.
    pub fn slot(&mut self, id: K) -> &mut T {
        let id = id.into();
        let Some(index) = dense_index(id) else { return self.sparse.entry(id).or_default() };
        if self.dense.len() <= index {
            self.dense.resize(index + 1, T::default());
        }
        &mut self.dense[index]
    }
}

fn dense_index(id: i64) -> Option<usize> {
    usize::try_from(id).ok().filter(|index| *index < DENSE_LIMIT)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use trued_model::id::FileserverId;

    /// Includes both sides of the limit between the vector and the map.
    fn any_id() -> impl Strategy<Value = i64> {
        prop_oneof![-2..400_i64, 65_530..65_540_i64, any::<i64>()]
    }

    proptest! {
        #[test]
        fn behaves_like_a_map_for_any_id(
            written in prop::collection::vec((any_id(), 1..99_i64), 0..40),
        ) {
            let mut expected = BTreeMap::new();
            let mut map = PerId::<FileserverId, i64>::default();
            for (id, number) in &written {
                *expected.entry(*id).or_insert(0) += number;
                *map.slot(FileserverId(*id)) += number;
            }
            for id in written.iter().map(|(id, _)| *id).chain(-2..400) {
                prop_assert_eq!(map.get(FileserverId(id)), expected.get(&id).copied().unwrap_or(0));
            }
        }
    }
}
