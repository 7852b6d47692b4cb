//! Notices when volume compaction falls behind, because its low-priority scans get too little CPU time.

/// Follows the files that successive passes select for compaction.
#[derive(Debug, Default)]
pub(crate) struct CompactionBacklog {
    files: Vec<u64>,
    is_behind: bool,
}

impl CompactionBacklog {
    /// Records the files that a new pass has selected.
    pub fn record_pass(&mut self, files: &[u64]) {
        let mut previous = std::mem::replace(&mut self.files, files.to_vec());
        previous.sort_unstable();
        let has_leftovers = files.iter().any(|file| previous.binary_search(file).is_ok());
        self.is_behind = has_leftovers && (self.is_behind || files.len() > previous.len());
    }

    /// Whether the backlog has grown since a pass last finished all its files. A large backlog that shrinks, as after the
    /// deletion of a stream, does not count.
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates 1,000 passes that compact one file each. A pass adds `new_files(is_behind, pass)` files, because a slow
    /// one lets more data expire. Returns the largest backlog, and the number of passes that were behind.
    fn simulate(initial_files: u64, new_files: impl Fn(bool, u64) -> u64) -> (u64, u64) {
        let (mut backlog, mut files, mut largest, mut behind) =
            (CompactionBacklog::default(), 0..initial_files, 0, 0);
        for pass in 0..1000 {
            backlog.record_pass(&Vec::from_iter(files.clone().rev()));
            largest = largest.max(files.end - files.start);
            behind += u64::from(backlog.is_behind());
            files.next();
            files.end += new_files(backlog.is_behind(), pass);
        }
        (largest, behind)
    }

    #[test]
    fn starved_scans_leave_a_bounded_backlog() {
        let (largest, _) = simulate(0, |is_behind, pass| if is_behind { pass % 2 } else { 5 });
        assert!(largest <= 10, "{largest}");
    }

    #[test]
    fn shrinking_backlog_keeps_its_low_priority() {
        assert_eq!(simulate(300, |_, pass| pass % 2), (300, 0));
    }

    #[test]
    fn priority_drops_again_once_a_pass_has_finished() {
        let (_, behind) = simulate(0, |_, pass| if pass < 2 { 3 } else { 0 });
        assert_eq!(behind, 5);
    }
}
