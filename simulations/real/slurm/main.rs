//! Real Slurm clusters, made on this machine of Debian's packages, and Starling in front of them.
//!
//! A cluster takes seconds to start, so scenarios take turns on two sets of them. They run with
//! `cargo test --test slurm -- --run` (as in `deploy/test slurm`) or with STARLING_SLURM_TESTS=1. Otherwise, and where
//! Slurm is not installed, they are ignored.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

mod absence;
mod absent_peer;
mod accounting;
mod ahead;
mod alone;
mod backend;
mod busy_site;
mod checkpoints;
mod comparison;
mod confinement;
mod datasets;
mod doctor;
mod faults;
mod files;
mod ground;
mod home;
mod images;
mod inside;
mod interruptions;
mod keep_queuing;
mod mesh;
mod no_daemon;
mod nodes;
mod prolog;
mod queues;
mod real_users;
mod rest;
mod rest_proxy;
mod scripts;
mod secrets;
mod services;
mod shared_site;
mod shares;
mod shims;
mod site;
mod site_rules;
mod steps;
mod topology;
mod volumes;
mod whole_nodes;

use std::panic::AssertUnwindSafe;
use std::process::ExitCode;
use std::time::Instant;

use ground::Ground;
use runner::{Arguments, Report, Verdict, scenarios};
use starling_harness::{
    self as harness, cordoned, peers, registry, resuming, round_trip, runner, sandbox, secret_jobs,
    service_calls, speed,
};

type Scenario = runner::Scenario<fn(&mut Ground)>;

macro_rules! function {
    ($path:path) => {
        $path
    };
}

const SCENARIOS: &[Scenario] = &scenarios![function;
    backend::it_keeps_the_contract,
    backend::it_runs_programs,
    backend::a_gang_ends_with_its_leader,
    backend::the_first_rank_of_a_replica_is_reachable,
    backend::through_slurmrestd_too,
    backend::a_gang_has_its_ranks_and_its_first_failure,
    backend::a_guard_without_a_line_lives_by_the_files,
    faults::an_empty_or_broken_answer_ends_nothing,
    faults::reads_do_not_grow_with_the_number_of_jobs,
    faults::a_native_job_of_the_same_name_is_not_touched,
    faults::an_acknowledged_job_that_vanished_runs_once,
    absence::ten_minutes_without_a_controller_end_nothing_and_start_nothing_twice: Long,
    absence::ten_minutes_without_slurmrestd_end_nothing_and_start_nothing_twice: Long,
    absent_peer::scripts_outlast_five_minutes_without_the_peer_as_under_sbatch: Long,
    absent_peer::five_minutes_without_the_peer_cost_no_attempt: Long,
    absent_peer::a_job_outlasts_a_long_suspension_and_frees_its_node_once_it_is_given_up: Long,
    absent_peer::slurm_cannot_end_a_pause,
    alone::queued_scripts_run_once_without_their_peer_and_without_the_mesh: Long,
    alone::a_cancel_counts_although_slurm_has_forgotten_the_job_when_the_peer_returns: Long,
    alone::an_array_enters_the_queue_of_an_idle_site_at_once: Long,
    absent_peer::a_paused_job_is_given_up_only_when_its_turn_in_slurms_queue_comes,
    absence::answers_after_45_seconds_end_nothing,
    rest::a_bad_way_to_slurmrestd_loses_nothing_and_starts_nothing_twice,
    rest::answers_of_slurmrestd_after_45_seconds_start_nothing_twice,
    rest::clocks_that_are_ten_minutes_apart_end_nothing,
    rest::through_slurmrestd_with_a_token_over_tcp,
    real_users::by_sudo_users_are_kept_apart_and_all_files_still_travel,
    real_users::without_them_a_job_does_not_see_the_peers_files_or_other_attempts,
    real_users::without_users_a_node_that_sees_none_of_the_peers_files_confines_nothing,
    real_users::by_a_token_the_submitter_owns_the_batch_job,
    mesh::jobs_with_gpus_failures_and_cancels,
    mesh::other_peoples_jobs_and_drained_nodes_are_not_offered,
    mesh::an_sbatch_file_runs_as_it_is,
    scripts::scripts_see_the_same_as_under_plain_sbatch,
    home::a_script_gets_its_submitters_environment_through_a_private_file,
    home::a_script_travels_only_if_it_may_and_a_chain_stays_together,
    home::a_submit_is_quiet_unless_its_site_is_full: Long,
    shims::a_job_keeps_its_number_in_its_steps_and_files,
    shims::a_job_uses_slurms_commands_and_submits_its_successors,
    shims::a_queued_job_keeps_its_place_through_changes_and_takes_signals: Long,
    shims::a_script_does_not_run_in_another_folder_with_the_same_path: Long,
    shims::slurms_commands_work_without_a_majority_and_without_the_peer: Long,
    steps::a_stop_lets_steps_save_and_a_successor_waits,
    steps::a_cancelled_script_has_slurms_time_to_save_and_counts_as_cancelled_there: Long,
    images::images_run_through_apptainer: Long,
    datasets::a_gang_reads_awaited_and_streamed_datasets,
    files::a_training_script_runs_and_its_results_come_back,
    files::the_nodes_of_a_gang_leave_new_files_that_nobody_asked_for,
    files::a_skypilot_task_finds_its_mounts_on_every_node,
    files::the_ranks_of_a_failed_gang_leave_their_outputs,
    files::an_sbatch_script_runs_in_place_where_its_folder_is_and_in_a_copy_elsewhere,
    inside::a_gang_connects_to_another_job,
    inside::a_gang_under_landlock_has_a_home_the_sites_variables_and_its_own_exit_code,
    inside::exec_and_port_forward_reach_a_rank,
    secrets::a_gang_gets_its_secrets_and_slurm_never_sees_them,
    volumes::each_node_checks_them_and_other_tenants_are_hidden,
    volumes::no_rank_runs_if_one_node_lacks_a_volume,
    prolog::a_job_outlives_a_failed_prolog,
    shares::shares_run_as_shards_beside_those_of_other_users,
    whole_nodes::a_tenant_with_a_quota_gets_only_the_gpus_that_it_counts,
    doctor::its_checks_run_here: Long,
    services::a_service_is_updated_under_load_and_outlives_its_peer,
    nodes::jobs_leave_cordoned_nodes_and_a_failing_node_is_cordoned,
    no_daemon::a_job_runs_on_while_the_peers_successor_starts_on_another_host: Long,
    no_daemon::a_job_crosses_from_one_agents_batch_job_to_the_next: Long,
    topology::gangs_keep_to_one_switch_and_groups_find_each_other,
    topology::required_racks_hold_and_ranks_follow_them,
    topology::a_queued_gang_changes_to_the_rack_that_comes_free: Long,
    checkpoints::progress_follows_a_job_to_and_from_slurm,
    checkpoints::the_nodes_of_a_gang_save_together,
    checkpoints::a_group_keeps_its_last_save_although_a_rank_crashed_before_the_leader_ended,
    mesh::partitions_and_features_are_told_and_decide_where,
    site::capacity_is_read_rightly_and_jobs_get_what_was_granted,
    site_rules::an_allocation_outlasts_a_drain_and_a_turn_without_its_peer: Long,
    site_rules::slurms_clock_decides_and_planned_stops_are_no_failures: Long,
    queues::a_job_keeps_its_places_and_runs_once_where_room_comes_first,
    queues::allocations_keep_to_their_limit_and_can_preempt: Long,
    queues::jobs_get_their_turn_on_one_full_cluster_and_on_two: Long,
    comparison::sweep_on_one_cluster: Long,
    comparison::sweep_on_two_clusters: Long,
    comparison::chain: Long,
    comparison::two_nodes: Long,
    comparison::two_partitions: Long,
    comparison::foreign_account: Long,
    comparison::max_wall: Long,
    comparison::drained_node: Long,
    comparison::extended_time_limit: Long,
    comparison::limited_idle_cluster: Long,
    comparison::long_run_at_one_site: Long,
    comparison::long_run_at_two_sites: Long,
    keep_queuing::six_allocations_at_two_busy_sites_give_the_result_of_one_run: Long,
    keep_queuing::it_takes_a_gap_of_the_backfill_and_its_next_attempt_follows: Long,
    keep_queuing::idle_time_with_a_checkpoint_of_100_mb: Long,
    ahead::a_moved_job_runs_on_until_its_turn_and_brings_its_last_checkpoint,
    ahead::a_chain_runs_before_a_later_job_and_reads_what_its_parents_wrote,
    mesh::nodes_of_a_hidden_partition_are_not_offered,
    interruptions::a_preempted_job_is_signalled_once_and_runs_again: Long,
    interruptions::a_job_with_checkpoints_passes_through_a_time_limit: Long,
    interruptions::a_script_requeues_itself: Long,
    mesh::slurms_own_ends_are_told_apart,
    mesh::a_script_is_warned_before_its_time_limit,
    mesh::when_it_started_comes_back,
    mesh::the_controller_is_killed_in_the_middle,
    mesh::what_a_killed_controller_forgot_never_runs_twice,
    mesh::the_peer_is_killed_in_the_middle,
    mesh::a_peer_that_stays_away_loses_its_job_in_time,
    confinement::daemons_peers_and_jobs_stay_in_the_rig,
    confinement::a_small_rig_keeps_its_limit_and_leaves_nothing_when_it_is_killed,
];

fn main() -> ExitCode {
    let arguments = Arguments::read();
    let asked = arguments.has("--run") || std::env::var_os("STARLING_SLURM_TESTS").is_some();
    if asked && sandbox::installed().is_ok() {
        harness::rig::confine_this_program(sandbox::MEMORY_MIB);
    }
    if !speed::has_clock() {
        // Some of the long scenarios measure waiting times, so they run alone.
        let is_split = arguments.has("--run") && !arguments.has("--ignored");
        return if is_split { in_two_processes() } else { speed::with_clock(&[]) };
    }
    runner::main(&arguments, SCENARIOS, |chosen, report| match sandbox::installed() {
        Err(why) => report.skip(chosen, &why),
        Ok(()) if !asked => report.skip(chosen, "deploy/test slurm runs it"),
        Ok(()) => run(chosen, report),
    })
}

/// Scenarios mostly wait, so two halves run side by side. Each is a process, because scenarios change their process's clock.
fn in_two_processes() -> ExitCode {
    let odd = std::thread::spawn(|| speed::with_clock(&["--odd"]));
    let codes = [speed::with_clock(&["--even"]), odd.join().expect("it only waits")];
    codes.into_iter().find(|code| *code != ExitCode::SUCCESS).unwrap_or(ExitCode::SUCCESS)
}

/// After a failure, the next scenario gets new clusters.
fn run(chosen: &[&Scenario], report: &Report) {
    let mut ground = None;
    for scenario in chosen {
        let begun = Instant::now();
        let mut here = ground.take().unwrap_or_else(Ground::make);
        if std::panic::catch_unwind(AssertUnwindSafe(|| (scenario.run)(&mut here))).is_ok() {
            let verdict = here.take_not_tried().map_or(Verdict::Passed, Verdict::Skipped);
            report.record(scenario.name, verdict, begun.elapsed());
            ground = Some(here);
        } else {
            report.record(scenario.name, Verdict::Failed, begun.elapsed());
            here.keep();
        }
    }
}
