//! Pins the encoding of each frame kind. Frames are retained for ever, so every release must read them the same way.

use meridian_rating::Meter;
use meridian_wire::v1;
use meridian_wire::v1::usage_frame::Frame;

use crate::fixtures::*;

#[test]
fn frame_encoding_is_stable() {
    let counted_row = v1::CountedRow { principal: 1, doubtful_bytes: 3, requests: 5, ..usage_row(1, 2, 4) };
    let reading = v1::LaneReading {
        partition: 2,
        predates: true,
        unfetched_from: 6,
        unfetched_to: 8,
        ..lane_reading(1, 3, 9, 5)
    };
    let lifecycle_records = vec![v1::StreamLife {
        tenant: 7,
        stream: 1,
        at_ms: MARCH_START_MS + SECOND_MS,
        deleted: true,
        returns: 0,
    }];
    let window_seal = v1::WindowSeal {
        through_ms: MARCH_START_MS + HOUR_MS,
        present_ms: MARCH_START_MS + HOUR_MS + SECOND_MS,
        window_length_ms: HOUR_MS,
        nodes_missing: true,
        shards_missing: true,
    };
    let frames = [
        (
            Frame::Facts(v1::BillingFacts {
                facts: vec![build_billing_fact(1, MARCH_START_MS, tenant_fact(7, "shop", false))],
            }),
            "2a150a1308011080b8c7b5ca332a080807120473686f70",
        ),
        (
            Frame::Counts(v1::NodeCounts {
                last: true,
                principals: vec!["ann".into()],
                ..report(3, MARCH_START_MS, &[counted_row])
            }),
            "0a320801100118032080b8c7b5ca332880b8c7b5ca333080b8c7b5ca33380142\
             0e08071001180120022803300438054a03616e6e",
        ),
        (
            Frame::Readings(v1::ShardReadings {
                shard: 4,
                seq: 9,
                ..shard_readings(EU, MARCH_START_MS, &[reading])
            }),
            "12350a04080210011004180120092880b8c7b5ca333080b8c7b5ca333880b8c7\
             b5ca334212080710011802200328093005380140064808",
        ),
        (
            Frame::Lives(v1::StreamLives { after_fact: 1, through_fact: 2, lives: lifecycle_records }),
            "1a13080110021a0d0807100118e8bfc7b5ca332001",
        ),
        (Frame::Seal(window_seal), "2217088095a3b7ca3310e89ca3b7ca331880dddb0120012801"),
    ];
    let mut ledger = TestLedger::default();
    for (frame, expected_hex) in frames {
        let bytes = encode_frame(frame);
        assert_eq!(bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>(), expected_hex);
        ledger.write_value(US, &bytes);
    }
    assert_eq!(Meter::ALL.map(|meter| ledger.month_total(US, meter, MARCH_START_MS)), [0, 4, 0, 5, 0, 5, 0]);
    assert_eq!(
        (ledger.inner.billing_history().tenant_name(SHOP_TENANT), ledger.inner.watermark(US.region).0),
        (Some("shop"), MARCH_START_MS + HOUR_MS)
    );
}
