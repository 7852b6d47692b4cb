//! Sticky, balanced assignment of partitions to the members of a group.
//!
//! The members' partition counts differ by at most one, and as few partitions as possible move.

/// Returns the index of each partition's target member, given the `current` owners. All entries are `None` if there are
/// no members.
pub fn targets(now: &[Option<usize>], members: usize) -> Vec<Option<usize>> {
    if members == 0 {
        return vec![None; now.len()];
    }
    let mut has = vec![0_usize; members];
    for member in now.iter().flatten() {
        has[*member] += 1;
    }
    let (least, more) = (now.len() / members, now.len() % members);
    // The members that own the most partitions get the remainder, so that fewer partitions move.
    let mut by_count: Vec<usize> = (0..members).collect();
    by_count.sort_by_key(|member| std::cmp::Reverse(has[*member]));
    let mut room = vec![least; members];
    by_count.iter().take(more).for_each(|member| room[*member] += 1);
    let mut targets: Vec<Option<usize>> = now
        .iter()
        .map(|member| {
            let keeps = member.filter(|member| room[*member] > 0)?;
            room[keeps] -= 1;
            Some(keeps)
        })
        .collect();
    let mut with_room = (0..members).flat_map(|member| std::iter::repeat_n(member, room[member]));
    targets.iter_mut().filter(|target| target.is_none()).for_each(|target| *target = with_room.next());
    targets
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_member_that_joins_takes_its_share_from_those_with_most() {
        let before = targets(&[None; 7], 2);
        let after = targets(&before, 3);
        let kept = before.iter().zip(&after).filter(|(before, after)| before == after).count();
        assert_eq!(kept, 5, "{before:?} {after:?}");
        assert_eq!(targets(&after, 3), after, "nothing changes without a reason");
    }

    #[test]
    fn nobody_has_anything_where_nobody_is() {
        assert_eq!(targets(&[None; 3], 0), [None; 3]);
        assert_eq!(targets(&[], 3), []);
    }

    proptest! {
        #[test]
        fn shares_are_even_and_little_moves(members in 1_usize..9, now in prop::collection::vec(prop::option::of(0_usize..9), 0..40)) {
            let now: Vec<Option<usize>> = now.into_iter().map(|one| one.filter(|one| *one < members)).collect();
            let targets = targets(&now, members);
            let count = |of: &[Option<usize>], member| of.iter().filter(|one| **one == Some(member)).count();
            let shares: Vec<usize> = (0..members).map(|member| count(&targets, member)).collect();
            prop_assert_eq!(shares.iter().sum::<usize>(), now.len());
            prop_assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1);
            for (member, share) in shares.iter().enumerate() {
                let kept = now.iter().zip(&targets).filter(|(now, then)| **now == Some(member) && now == then).count();
                prop_assert_eq!(kept, count(&now, member).min(*share), "it gives up no more than it must");
            }
        }
    }
}
