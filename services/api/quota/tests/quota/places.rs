//! Tests connection limits.

use std::sync::Arc;

use meridian_quota::{Places, Seat, places_of};
use proptest::prelude::*;

#[test]
fn a_connection_has_one_place_until_it_closes_or_there_are_fewer() {
    let places = Arc::new(Places::default());
    places.allow(2);
    let mut connections: [Vec<Seat>; 3] = Default::default();
    let seated = |connections: &mut [Vec<Seat>; 3]| connections.each_mut().map(|seats| places.seat(seats));
    assert_eq!(seated(&mut connections), [true, true, false]);
    assert_eq!((seated(&mut connections), places.open()), ([true, true, false], 2));
    places.allow(1);
    assert_eq!((seated(&mut connections), places.open()), ([false, true, false], 1));
    connections[1].clear();
    assert_eq!((seated(&mut connections), places.open()), ([true, false, false], 1));
}

#[test]
fn seats_of_limits_that_are_gone_are_forgotten() {
    let mut seats = Vec::new();
    for _ in 0..10 {
        let places = Arc::new(Places::default());
        places.allow(1);
        assert!(places.seat(&mut seats));
    }
    assert_eq!(seats.len(), 1);
}

proptest! {
    #[test]
    fn nodes_keep_as_many_as_the_limit_and_no_fewer(limit in 0..60u64, open in prop::collection::vec(0..30u64, 1..6)) {
        let all: u64 = open.iter().sum();
        let parts: Vec<u64> = (0..open.len()).map(|at| places_of(limit, &open, at)).collect();
        let kept: u64 = parts.iter().zip(&open).map(|(part, open)| *part.min(open)).sum();
        prop_assert_eq!(kept, all.min(limit));
        for (part, open) in parts.iter().zip(&open) {
            prop_assert_eq!(part.saturating_sub(*open), limit.saturating_sub(all));
        }
    }
}
