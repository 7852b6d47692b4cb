//! Compares two copies of a log. A checkpoint keeps only its last frame's chain hash, so they can be compared only at a
//! seq at which a frame or checkpoint of both ends.

use meridian_storage::{ChainHash, FrameHeader};
use meridian_types::Seq;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogComparison {
    /// The last seq up to which the logs are known to be equal.
    pub common_seq: Seq,
    /// Whether they are known to differ after it.
    pub has_difference: bool,
}

/// Compares two logs up to `last_seq`. `read_both` returns each log's frame or checkpoint that covers a seq.
pub(crate) async fn compare_logs<E, F: Future<Output = Result<[FrameHeader; 2], E>>>(
    last_seq: Seq,
    read_both: impl Fn(Seq) -> F,
) -> Result<LogComparison, E> {
    let (mut common_seq, mut has_difference) = (Seq::ZERO, false);
    let (mut high, mut probe) = (last_seq, last_seq);
    while common_seq < high {
        let (mut seq, mut is_equal) = (probe, false);
        while seq <= high {
            let [ours, theirs] = read_both(seq).await?;
            seq = ours.last_seq().max(theirs.last_seq());
            if ours.last_seq() == theirs.last_seq() {
                is_equal = ours.chain_hash == theirs.chain_hash;
                has_difference |= !is_equal;
                break;
            }
        }
        if is_equal {
            common_seq = seq;
        } else {
            high = probe.prev();
        }
        probe = Seq(common_seq.0.midpoint(high.0 + 1));
    }
    Ok(LogComparison { common_seq, has_difference })
}

/// Whether a source's checkpoint cannot continue the local log, which ends in `local_end`. `hashes_before` are both
/// logs' chain hashes just before the checkpoint, if both are known.
///
/// A divergence inside the checkpoint shows in its HLC, because a lost history is older than the one that replaced it.
pub(crate) fn checkpoint_has_diverged(
    checkpoint: &FrameHeader,
    local_end: Option<FrameHeader>,
    hashes_before: Option<(ChainHash, ChainHash)>,
) -> bool {
    hashes_before.is_some_and(|(ours, theirs)| ours != theirs)
        || local_end.is_some_and(|end| checkpoint.hlc < end.hlc)
}

#[cfg(test)]
pub(crate) mod tests {
    use bytes::Bytes;
    use futures::FutureExt as _;
    use meridian_storage::{DroppedFrameRun, Frame, FrameKind};
    use meridian_types::{
        Hlc, LogEpoch, Offset, Origin, Partition, RegionId, ShardNo, StreamId, TenantId, Timestamp,
    };

    use super::*;

    /// Builds twelve frames of single events, of which those after `common_seq` were written later.
    pub fn history(common_seq: u64) -> Vec<Frame> {
        let mut frames: Vec<Frame> = Vec::new();
        for seq in 1..=12 {
            let header = FrameHeader {
                kind: FrameKind::Events,
                origin: Origin::first(RegionId(1)),
                shard: ShardNo(0),
                seq: Seq(seq),
                log_epoch: LogEpoch(1),
                hlc: Hlc(if seq > common_seq { 100 + seq } else { seq }),
                tenant: TenantId(1),
                stream: StreamId(1),
                partition: Partition(0),
                base_offset: Offset(seq - 1),
                event_count: 1,
                payload_len: 0,
                payload_crc: 0,
                extension: Default::default(),
                chain_hash: ChainHash::GENESIS,
            };
            let previous = frames.last().map_or(ChainHash::GENESIS, |frame| frame.header.chain_hash);
            frames.push(Frame::build(header, previous, Bytes::new()));
        }
        frames
    }

    pub fn checkpoint(frames: &[Frame]) -> Frame {
        let mut run = DroppedFrameRun::new(&frames[0].header, Timestamp(0));
        frames[1..].iter().for_each(|frame| run.add(&frame.header, Timestamp(0)));
        run.to_checkpoint()
    }

    #[test]
    fn finds_the_last_comparable_common_frame() {
        for common_seq in 0..=12 {
            for run_lens in [[1, 1], [1, 4], [2, 3]] {
                let logs = [history(12), history(common_seq)];
                let read_both = |seq: Seq| {
                    std::future::ready(Ok::<_, ()>([0_usize, 1].map(|side| {
                        let len: usize = run_lens[side];
                        checkpoint(&logs[side][(seq.0 as usize - 1) / len * len..][..len]).header
                    })))
                };
                let found = compare_logs(Seq(12), read_both).now_or_never().unwrap().unwrap();
                let step = (run_lens[0] * run_lens[1]) as u64;
                assert_eq!(
                    (found.common_seq.0, found.has_difference),
                    (common_seq / step * step, common_seq < 12)
                );
            }
        }
    }

    #[test]
    fn rejects_the_checkpoint_of_a_diverged_mirror() {
        let (mirror, origin) = (history(12), history(3));
        let hashes = |index: usize| Some((origin[index].header.chain_hash, mirror[index].header.chain_hash));
        let (adjacent, spanning) = (checkpoint(&mirror[5..]).header, checkpoint(&mirror[2..]).header);
        assert!(checkpoint_has_diverged(&adjacent, None, hashes(4)));
        assert!(checkpoint_has_diverged(&spanning, Some(origin[4].header), hashes(1)));
        assert!(!checkpoint_has_diverged(&spanning, Some(origin[2].header), hashes(1)));
    }
}
