//! Sticky, balanced assignment of partitions to the members of a group.
//!
//! The members' partition counts differ by at most one, and as few partitions as possible move.

/// Returns the index of each partition's target member, given the `current` owners. All entries are `None` if there are
/// no members.
pub fn assign(current: &[Option<usize>], members: usize) -> Vec<Option<usize>> {
    if members == 0 {
        return vec![None; current.len()];
    }
    let mut partitions_per_member = vec![0_usize; members];
    for member in current.iter().flatten() {
        partitions_per_member[*member] += 1;
    }
    let (base_share, remainder) = (current.len() / members, current.len() % members);
    // The members that own the most partitions get the remainder, so that fewer partitions move.
    let mut members_by_load: Vec<usize> = (0..members).collect();
    members_by_load.sort_by_key(|member| std::cmp::Reverse(partitions_per_member[*member]));
    let mut remaining_capacity = vec![base_share; members];
    members_by_load.iter().take(remainder).for_each(|member| remaining_capacity[*member] += 1);
    let mut assignment: Vec<Option<usize>> = current
        .iter()
        .map(|member| {
            let owner = member.filter(|member| remaining_capacity[*member] > 0)?;
            remaining_capacity[owner] -= 1;
            Some(owner)
        })
        .collect();
    let mut free_slots =
        (0..members).flat_map(|member| std::iter::repeat_n(member, remaining_capacity[member]));
    assignment.iter_mut().filter(|target| target.is_none()).for_each(|target| *target = free_slots.next());
    assignment
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn new_member_takes_partitions_from_largest_owners() {
        let before = assign(&[None; 7], 2);
        let after = assign(&before, 3);
        let unmoved = before.iter().zip(&after).filter(|(before, after)| before == after).count();
        assert_eq!(unmoved, 5, "{before:?} {after:?}");
        assert_eq!(assign(&after, 3), after, "nothing changes without a reason");
    }

    #[test]
    fn handles_no_members_and_no_partitions() {
        assert_eq!(assign(&[None; 3], 0), [None; 3]);
        assert_eq!(assign(&[], 3), []);
    }

    proptest! {
        #[test]
        fn assignment_is_balanced_and_sticky(members in 1_usize..9, current in prop::collection::vec(prop::option::of(0_usize..9), 0..40)) {
            let current: Vec<Option<usize>> = current.into_iter().map(|owner| owner.filter(|owner| *owner < members)).collect();
            let assignment = assign(&current, members);
            let count = |owners: &[Option<usize>], member| owners.iter().filter(|owner| **owner == Some(member)).count();
            let shares: Vec<usize> = (0..members).map(|member| count(&assignment, member)).collect();
            prop_assert_eq!(shares.iter().sum::<usize>(), current.len());
            prop_assert!(shares.iter().max().unwrap() - shares.iter().min().unwrap() <= 1);
            for (member, share) in shares.iter().enumerate() {
                let unmoved = current.iter().zip(&assignment).filter(|(current, target)| **current == Some(member) && current == target).count();
                prop_assert_eq!(unmoved, count(&current, member).min(*share), "it gives up no more than it must");
            }
        }
    }
}
