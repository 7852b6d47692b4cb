//! Sticky, balanced assignment of partitions to the members of a group.
//!
//! The members' partition counts differ by at most one, and as few partitions as possible move.

/// Balances the partitions over the members, starting from their `current` owners. Returns the index of the member that
/// should own each partition, or all `None` if there are no members.
pub fn assign_partitions(current: &[Option<usize>], members: usize) -> Vec<Option<usize>> {
    if members == 0 {
        return vec![None; current.len()];
    }
    let mut partitions_per_member = vec![0_usize; members];
    for member in current.iter().flatten() {
        partitions_per_member[*member] += 1;
    }
    let (base_share, remainder) = (current.len() / members, current.len() % members);
    // If the partitions do not divide evenly, give the extra ones to the members that already own the most, so that
    // fewer partitions move.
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
        let old_assignment = assign_partitions(&[None; 7], 2);
        let new_assignment = assign_partitions(&old_assignment, 3);
        let unmoved_count = old_assignment
            .iter()
            .zip(&new_assignment)
            .filter(|(old_assignment, new_assignment)| old_assignment == new_assignment)
            .count();
        assert_eq!(unmoved_count, 5, "{old_assignment:?} {new_assignment:?}");
        assert_eq!(assign_partitions(&new_assignment, 3), new_assignment, "nothing changes without a reason");
    }

    #[test]
    fn handles_no_members_and_no_partitions() {
        assert_eq!(assign_partitions(&[None; 3], 0), [None; 3]);
        assert_eq!(assign_partitions(&[], 3), []);
    }

    proptest! {
        #[test]
        fn assignment_is_balanced_and_sticky(members in 1_usize..9, current_owners in prop::collection::vec(prop::option::of(0_usize..9), 0..40)) {
            let current_owners: Vec<Option<usize>> = current_owners.into_iter().map(|owner| owner.filter(|owner| *owner < members)).collect();
            let assignment = assign_partitions(&current_owners, members);
            let count_owned = |owners: &[Option<usize>], member| owners.iter().filter(|owner| **owner == Some(member)).count();
            let partition_counts: Vec<usize> = (0..members).map(|member| count_owned(&assignment, member)).collect();
            prop_assert_eq!(partition_counts.iter().sum::<usize>(), current_owners.len());
            prop_assert!(partition_counts.iter().max().unwrap() - partition_counts.iter().min().unwrap() <= 1);
            for (member, share) in partition_counts.iter().enumerate() {
                let unmoved_count = current_owners.iter().zip(&assignment).filter(|(owner, target)| **owner == Some(member) && owner == target).count();
                prop_assert_eq!(unmoved_count, count_owned(&current_owners, member).min(*share), "it gives up no more than it must");
            }
        }
    }
}
