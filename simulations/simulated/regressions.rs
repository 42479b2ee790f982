//! Seeds of the default mix that once failed.

use starling_world::Mix;

use super::{Form, holds, run, run_up_to, run_without_gangs, with_first_releases};

#[test]
fn members_leave_despite_expired_jobs_and_rebuilt_records() {
    // In the last two, a mere promise refused a rebuilt record, and a stale copy waited for the dead member.
    for seed in [4_300_000_953, 4_300_011_377, 4_300_015_119, 4_300_015_657] {
        holds(&run_without_gangs(seed));
    }
}

#[test]
fn a_drained_cluster_gives_back_the_quota_of_waiting_requests() {
    holds(&run_without_gangs(4_400_000_382));
}

#[test]
fn a_small_job_gets_quota_behind_many_that_do_not_fit() {
    holds(&run_without_gangs(4_400_001_704));
}

#[test]
fn a_deletion_may_be_answered_after_the_creation_that_followed_it() {
    holds(&run_without_gangs(4_400_007_198));
}

#[test]
fn an_allocation_that_was_admitted_before_a_crash_frees_its_slot() {
    holds(&run_without_gangs(4_400_012_839));
}

#[test]
fn a_job_whose_dependency_is_deleted_during_its_submit_may_be_cancelled() {
    holds(&run_without_gangs(4_600_003_725));
}

#[test]
fn a_removal_waits_for_a_tombstone_that_only_the_leaving_peer_has() {
    holds(&run_without_gangs(4_600_010_618));
}

#[test]
fn a_peer_that_crashes_just_after_adopting_a_copy_confirms_it() {
    let forms = Mix::draw_up_to(62, Form::Pause).forms().chain([Form::Pause]);
    holds(&run(62, &with_first_releases(forms)));
}

#[test]
fn a_name_that_is_created_before_all_members_were_heard_outlives_a_disk() {
    holds(&run_up_to(6_910_003_854, Form::Pause));
}

#[test]
fn a_resumed_job_does_not_start_over_for_a_torn_snapshot() {
    holds(&run_up_to(6_920_000_751, Form::Pause));
}

#[test]
fn a_record_that_only_one_replica_has_does_not_keep_a_sites_room_and_quota() {
    holds(&run_up_to(7_020_000_847, Form::Pause));
}

#[test]
fn an_older_coordinator_is_not_told_how_a_dependent_job_waits() {
    holds(&run_up_to(7_050_000_568, Form::Pause));
}

#[test]
fn nodes_are_held_for_a_move_whose_hand_over_takes_more_than_a_minute() {
    holds(&run_up_to(7_050_002_392, Form::Pause));
}

#[test]
fn an_unstarted_attempt_whose_record_is_lost_frees_its_gpus() {
    holds(&run_up_to(7_070_000_905, Form::Pause));
}

#[test]
fn a_paused_job_that_moves_to_an_unfit_cluster_causes_no_storm_of_requests() {
    holds(&run_up_to(7_080_000_420, Form::Pause));
}

#[test]
fn a_peer_may_leave_with_outputs_that_a_later_attempts_tree_includes() {
    holds(&run_up_to(7_090_011_173, Form::Pause));
}

#[test]
fn a_removal_verifies_copies_whose_new_holder_was_never_announced() {
    holds(&run_up_to(7_100_001_838, Form::Pause));
}

#[test]
fn a_removal_replaces_copies_whose_new_holder_was_never_announced() {
    holds(&run_up_to(7_100_003_010, Form::Pause));
}

#[test]
fn a_removal_learns_where_the_groups_of_a_waiting_job_have_moved() {
    holds(&run_up_to(7_100_004_244, Form::Pause));
}

#[test]
fn limits_in_a_quota_record_that_has_lost_are_not_acknowledged() {
    holds(&run_up_to(7_200_002_804, Form::Pause));
}

#[test]
fn a_recovered_array_may_have_lost_its_cancel() {
    holds(&run_up_to(7_200_001_339, Form::Pause));
}

#[test]
fn an_operator_removes_nobody_at_a_peer_that_has_missed_every_other_survivor() {
    holds(&run_up_to(7_300_002_205, Form::Pause));
}

#[test]
fn a_minority_removes_no_member() {
    holds(&run_up_to(7_300_007_995, Form::Pause));
}

#[test]
fn a_recovery_waits_for_a_holder_that_has_restarted() {
    holds(&run_up_to(7_300_008_857, Form::Pause));
}

#[test]
fn code_that_a_former_holder_still_pins_is_not_lost() {
    holds(&run_up_to(7_400_009_914, Form::Pause));
}

#[test]
fn room_that_outlasts_its_request_is_not_offered_before_the_dataset_is_back() {
    holds(&run_up_to(8_103_001_734, Form::Pause));
}

#[test]
fn a_pause_ends_at_its_limit_although_the_job_can_get_no_offer() {
    holds(&run_up_to(8_103_002_463, Form::Pause));
}

#[test]
fn a_copy_that_missed_a_move_to_lost_replicas_is_recovered() {
    holds(&run_up_to(8_104_012_051, Form::Pause));
}

#[test]
fn an_isolated_peer_does_not_spin_on_a_line_that_it_coordinates_in_part() {
    holds(&run_up_to(8_104_004_291, Form::Pause));
}

#[test]
fn an_attempt_that_is_pending_behind_a_replica_keeps_no_gpus_from_others() {
    holds(&run_up_to(8_104_017_616, Form::Logs));
}

#[test]
fn a_reservation_does_not_count_the_gpus_of_an_attempt_that_is_paused_beyond_its_time_limit() {
    holds(&run_up_to(8_104_002_757, Form::Logs));
}

#[test]
fn an_attempt_may_hand_in_checkpoints_after_a_successor_that_never_ran() {
    holds(&run_up_to(9_636_361_042, Form::Logs));
}

#[test]
fn an_array_may_fail_for_a_lost_result_that_a_peer_adopts_later() {
    holds(&run_up_to(9_636_365_652, Form::Logs));
}

#[test]
fn an_interrupted_second_request_does_not_end_a_first_quota() {
    holds(&run_up_to(9_636_367_090, Form::Logs));
}

#[test]
fn another_tenants_allocation_may_start_while_its_peer_is_down() {
    let forms = Mix::draw_up_to(7_312_874, Form::Caps).forms();
    holds(&run(7_312_874, &super::Fixed::only(forms)));
}

#[test]
fn an_array_may_fail_because_one_of_its_jobs_saved_nothing_before_its_sites_limit() {
    for seed in [7_421_857, 7_422_835] {
        holds(&run(seed, &super::Fixed::only(Mix::draw_up_to(seed, Form::Caps).forms())));
    }
}

#[test]
fn the_outputs_of_a_group_that_has_succeeded_are_awaited_while_its_cluster_is_cut_off() {
    let forms = Mix::draw_up_to(9_111_966, Form::Caps).forms();
    holds(&run(9_111_966, &super::Fixed::only(forms)));
}
