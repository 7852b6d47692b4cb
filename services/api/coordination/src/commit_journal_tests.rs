//! Tests of the commit journal.

use meridian_wire::v1::LaneCommits;

use super::*;

const TENANT: TenantId = TenantId(3);

fn wrote(stream_id: u64, producer: i64, stable: u64, end: u64) -> CommitPart {
    let lane = LaneCommits { stable, end, producer_ends: [(producer, end)].into(), ..Default::default() };
    CommitPart { stream_id, term: 1, lanes: [(0, lane)].into(), ..CommitPart::default() }
}

fn read(stream_id: u64, group: &str) -> CommitPart {
    CommitPart { stream_id, group: group.into(), term: 1, ..CommitPart::default() }
}

/// The rows of a shard. Every change starts from a reloaded journal.
#[derive(Default)]
struct Log(BTreeMap<Bytes, StateRow>);

impl Log {
    fn journal(&self) -> CommitJournal {
        CommitJournal::from_rows(TENANT, &self.0.values().cloned().collect::<Vec<_>>())
    }

    fn write(&mut self, rows: impl IntoIterator<Item = StateRow>) {
        self.0.extend(rows.into_iter().map(|row| (row.key.clone(), row)));
    }

    fn append(&mut self, parts: Vec<CommitPart>) {
        self.write(self.journal().append(CommitRecord { parts, ..CommitRecord::default() }));
    }

    /// Keeps all records but one, and returns the numbers that stay pending.
    fn settle(&mut self, number: u64, verdict: Verdict) -> Vec<u64> {
        self.write(
            self.journal()
                .settle(|commit| if commit.record.number == number { verdict } else { Verdict::Keep })
                .0,
        );
        self.journal().pending().map(|commit| commit.record.number).collect()
    }
}

#[test]
fn incomplete_commit_holds_back_only_its_dependants() {
    for (later, depends) in [
        (vec![wrote(2, 8, 0, 1)], true),
        (vec![wrote(3, 7, 0, 1)], true),
        (vec![wrote(3, 8, 0, 1), read(2, "other")], true),
        (vec![wrote(3, 8, 0, 1), read(1, "group")], true),
        (vec![wrote(3, 8, 0, 1), read(1, "other")], false),
        (vec![wrote(1, 8, 0, 1)], false),
    ] {
        let mut log = Log::default();
        log.append(vec![read(1, "group"), wrote(2, 7, 0, 1)]);
        log.append(later.clone());
        log.append(vec![wrote(later[0].stream_id, 9, 0, 2)]);
        assert_eq!(log.settle(1, Verdict::Wait), if depends { vec![1, 2, 3] } else { vec![1] }, "{later:?}");
    }
}

#[test]
fn pending_commits_start_at_or_after_the_settled_stable_offset() {
    let mut log = Log::default();
    let start = |log: &Log, stream| log.journal().unsettled_start(StreamId(stream), Partition(0));
    log.append(vec![wrote(1, 7, 2, 4)]);
    log.append(vec![read(2, "group"), wrote(1, 7, 5, 9)]);
    assert_eq!([start(&log, 1), start(&log, 2)], [Some(Offset(0)), None]);
    log.settle(2, Verdict::Wait);
    assert_eq!(start(&log, 1), Some(Offset(2)));
    assert_eq!([1, 2].map(|number| log.journal().is_unsettled(StreamId(1), number)), [false, true]);
    log.settle(2, Verdict::Keep);
    assert_eq!(start(&log, 1), None);
}

#[test]
fn record_written_during_a_scan_is_unsettled_but_not_part_of_a_cut() {
    let mut journal = CommitJournal::new(TENANT);
    let mut append =
        |stream| journal.append(CommitRecord { parts: vec![wrote(stream, 7, 0, 1)], ..Default::default() });
    let ([last_number, first], [_, second]) = (append(1), append(2));
    let rows = [last_number, first, second];
    let start = |journal: CommitJournal| journal.unsettled_start(StreamId(2), Partition(0));
    assert_eq!(start(CommitJournal::from_rows(TENANT, &rows)), None);
    assert_eq!(start(CommitJournal::with_later_records(TENANT, &rows)), Some(Offset(0)));
}

#[test]
fn settled_lane_lists_the_commits_behind_an_open_transaction() {
    let mut log = Log::default();
    for part in [wrote(1, 6, 0, 2), wrote(1, 7, 3, 6), wrote(1, 8, 0, 5), wrote(1, 7, 3, 9)] {
        log.append(vec![part]);
    }
    assert!(log.settle(4, Verdict::Exclude).is_empty());
    let journal = log.journal();
    let settled = journal.settled(StreamId(1), "").unwrap();
    assert_eq!(
        settled.lanes[&0],
        LaneCommits { stable: 3, end: 6, producer_ends: [(7, 6), (8, 5)].into(), ..Default::default() }
    );
    assert_eq!((settled.number, journal.last_number()), (3, 4));
    log.write(log.journal().forget_streams(|_| true));
    assert_eq!(log.journal().settled(StreamId(1), ""), None);
}

#[test]
fn rows_are_reused() {
    let mut log = Log::default();
    for number in 1..20 {
        log.append(vec![wrote(1, 7, number, number + 1)]);
        assert_eq!(log.settle(number, Verdict::Wait), [number]);
    }
    assert_eq!(log.0.len(), 4);
}

#[test]
fn scan_ignores_records_that_were_written_after_it_began() {
    let mut log = Log::default();
    log.append(vec![wrote(1, 7, 0, 1)]);
    let last_number = log.0.values().next().cloned();
    log.append(vec![wrote(1, 7, 2, 3)]);
    log.write(last_number);
    assert_eq!(log.journal().pending().count(), 1);
}

#[test]
fn long_outage_merges_commits_unless_they_wait() {
    let mut journal = CommitJournal::new(TENANT);
    for end in 1..=5000 {
        let waiting_id = if end == 4500 { "waits".into() } else { String::new() };
        journal.append(CommitRecord { number: 0, parts: vec![wrote(1, 7, end - 1, end)], waiting_id });
    }
    let last: Vec<_> =
        journal.pending().skip(MAX_PENDING_RECORDS - 1).map(|commit| commit.record.number).collect();
    assert_eq!(last, [4499, 4500, 5000]);
    journal.settle(|_| Verdict::Keep);
    assert_eq!(journal.settled(StreamId(1), "").unwrap().lanes, wrote(1, 7, 4999, 5000).lanes);
}
