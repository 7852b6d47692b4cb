//! Tests that log compaction leaves alone what a forced move can still exclude.

use std::time::Duration;

use meridian_wire::v1;

use crate::compaction::compacted;
use crate::support::*;
use crate::transaction_cuts::{Bank, Shard};

/// Several retention checks at their default interval.
const COMPACTION_TIME: Duration = Duration::from_secs(35);

async fn set_cleanup_policy(bank: &Bank, policy: v1::CleanupPolicy) {
    for name in bank.outputs {
        let stream = Some(stream_ref(name));
        let request = v1::GetStreamRequest { stream: stream.clone() };
        let current = bank.us().streams().get_stream(request).await.unwrap().into_inner().stream.unwrap();
        let settings = Some(v1::StreamSettings {
            cleanup_policy: policy.into(),
            max_compaction_lag_ms: compacted().max_compaction_lag_ms,
            ..current.settings.unwrap()
        });
        let request = v1::UpdateStreamRequest { stream, settings, ..Default::default() };
        Box::pin(bank.us().streams().update_stream(request)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_waits_for_commits_whose_journal_lags() {
    simulate!();
    let bank = Box::pin(Bank::start("us", 1, None)).await;
    Box::pin(bank.commit_with_lag(Shard::Journal, [1, 2, 3])).await;
    set_cleanup_policy(&bank, v1::CleanupPolicy::Compact).await;
    tokio::time::sleep(COMPACTION_TIME).await;
    // The checks publish events without a key.
    set_cleanup_policy(&bank, v1::CleanupPolicy::Delete).await;
    bank.force_failover("us", bank.eu(), 2).await;
    Box::pin(bank.assert_cut(1, &[2, 3])).await;
}
