//! Orders the volume files that a cleaner pass compacts. On a busy node, a pass reaches only the first few.
//!
//! Files with the most dead data free the most space, but new ones keep appearing. That order alone would never reach
//! a file with little dead data that is due for erasure. Nor would it reach one whose count is too low, because a restart
//! interrupted its compaction after its frames had moved. Every second pass therefore starts with the oldest files.

#[derive(Debug, Default)]
pub(crate) struct CompactionOrder {
    is_turn_of_oldest: bool,
}

impl CompactionOrder {
    /// Orders a pass's files, which are given with the most dead data first. They stay so while space is low.
    pub fn arrange(&mut self, files: &mut [u64], is_space_low: bool) {
        if self.is_turn_of_oldest && !is_space_low {
            files.sort_unstable();
        }
        self.is_turn_of_oldest = !self.is_turn_of_oldest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each pass compacts one file, and finds a new one with more dead data than file 1.
    fn compacted_files(is_space_low: bool) -> Vec<u64> {
        let (mut order, mut waiting) = (CompactionOrder::default(), vec![1]);
        let pass = |new_file| {
            waiting.insert(0, new_file);
            order.arrange(&mut waiting, is_space_low);
            waiting.remove(0)
        };
        (2..6).map(pass).collect()
    }

    #[test]
    fn new_files_do_not_starve_an_old_one_unless_space_is_low() {
        assert_eq!(compacted_files(false), [2, 1, 4, 3]);
        assert_eq!(compacted_files(true), [2, 3, 4, 5]);
    }
}
