//! Tests the Kubernetes backend on real clusters with real kubelets, which `cluster.sh` starts on this machine.
//!
//! `cargo test --test kubernetes -- --run` runs them, as `deploy/test kubernetes` does. Without `--run`, only the
//! scenarios of `fake` run, and the others are ignored. Each scenario is a process of its own in the network of a
//! cluster, and has that cluster to itself while it runs.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

mod absence;
mod absent_peer;
mod backend;
mod checkpoints;
mod confinement;
mod containers;
mod datasets;
mod deploy;
mod disks;
mod doctor;
mod drains;
mod fake;
mod faults;
mod files;
mod ground;
mod helm;
mod image_volumes;
mod images;
mod incluster;
mod inside;
mod kueue;
mod load;
mod lost;
mod manifests;
mod mesh;
mod nodes;
mod proxy;
mod pytorch;
mod queues;
mod request;
mod secrets;
mod services;
mod shares;
mod sites;
mod tenants;
mod told;
mod topology;
mod volumes;

use std::process::{Command, ExitCode};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cluster::Cluster;
use runner::{Arguments, Report, Verdict, scenarios};
use starling_harness::{
    self as harness, cluster, cordoned, interrupted, peers, project, registry, round_trip, runner, sandbox,
    script, secret_jobs, service_calls, speed,
};

/// The argument with which this program runs the scenario named next, and nothing else.
const ALONE: &str = "--alone";
/// Clusters that run at once. Scenarios spend most of their time waiting for kubelets.
const CLUSTERS: usize = 2;

type Scenario = runner::Scenario<fn()>;

macro_rules! function {
    ($path:path) => {
        $path
    };
}

const SCENARIOS: &[Scenario] = &scenarios![function;
    // The longest first, so that none of them is the last alone.
    incluster::the_account_of_its_pod_is_used_and_follows_what_is_rotated: Long,
    absence::ten_minutes_without_a_server_end_nothing_and_start_nothing_twice: Long,
    pytorch::a_run_over_three_backends_ends_with_the_weights_of_an_undisturbed_one: Long,
    pytorch::an_unmodified_trainer_keeps_its_work_over_three_backends: Long,
    absent_peer::a_confined_job_outlasts_its_peer_and_restarts_when_its_node_is_cut_off: Long,
    drains::a_gang_survives_ten_drains_of_its_peers_node: Long,
    lost::jobs_on_a_node_that_is_cut_off_restart_end_or_wait_for_an_operator: Long,
    helm::three_commands_lead_from_an_image_to_a_users_first_job: Long,
    helm::the_administrator_of_one_namespace_installs_a_peer_that_keeps_to_its_quota: Long,
    disks::a_dataset_reaches_the_caches_once_and_before_gpus_are_held: Long,
    disks::where_the_cache_is_forbidden_pods_copy_and_the_cost_is_shown: Long,
    disks::a_pod_over_its_own_limit_of_storage_fails: Long,
    image_volumes::pods_mount_their_guard_and_copy_it_where_that_fails: Long,
    disks::a_declared_pool_takes_the_jobs_that_its_nodes_could_run,
    lost::a_partial_gang_frees_its_gpus_and_a_killed_guard_is_a_failure,
    faults::a_bad_network_loses_nothing_and_starts_nothing_twice,
    queues::pending_pods_preempt_keep_their_places_and_go_with_their_job,
    backend::it_keeps_the_contract,
    backend::it_runs_programs,
    backend::a_gang_ends_with_its_leader,
    backend::a_replica_is_reachable,
    images::nodes_pull_ahead_of_jobs_and_the_origin_is_not_asked_again,
    backend::a_gang_begins_together_and_its_first_failure_counts,
    backend::without_a_guard_exit_codes_are_the_kubelets,
    backend::a_creation_that_lands_after_its_attempt_is_forgotten_is_removed,
    backend::somebody_elses_job_of_the_same_name_is_not_touched,
    backend::an_image_that_never_comes_is_given_back,
    files::a_training_script_runs_and_its_results_outlive_the_cluster,
    files::an_sbatch_script_gets_its_variables_and_returns_its_output_file,
    files::a_pod_finds_its_mounts,
    files::a_pod_sends_new_files_that_nobody_asked_for,
    files::the_outputs_of_a_failed_gang_are_merged,
    inside::a_gang_connects_to_another_job: Long,
    inside::roles_with_different_images_reach_their_master: Long,
    inside::exec_and_port_forward_reach_a_rank,
    secrets::pods_get_their_secrets_and_kubernetes_never_sees_them,
    doctor::its_checks_run_here: Long,
    services::a_service_is_updated_under_load_and_outlives_its_peer,
    manifests::pods_get_what_the_operator_allows_and_nothing_else,
    volumes::pods_get_the_nodes_folders_and_none_starts_without_them: Long,
    shares::a_share_takes_one_time_slice,
    nodes::a_job_waits_for_unavailable_nodes: Long,
    nodes::a_job_leaves_a_spot_node_that_is_being_removed: Long,
    helm::the_services_suit_each_kind_of_load_balancer,
    nodes::jobs_leave_cordoned_nodes_and_their_pods_send_samples,
    topology::gangs_keep_to_one_rack_and_groups_find_each_other,
    files::a_pod_keeps_its_outputs_until_its_peer_is_back,
    files::outputs_that_went_with_their_pod_are_reported_and_nothing_runs_again,
    checkpoints::a_pod_that_has_waited_for_a_moved_job_gets_its_last_files,
    checkpoints::a_deleted_pod_hands_its_last_snapshot_to_a_restarted_peer,
    checkpoints::a_killed_program_resumes_from_its_periodic_snapshot,
    checkpoints::a_gang_that_never_commits_resumes_from_a_periodic_snapshot: Long,
    checkpoints::a_gang_resumes_from_the_files_that_all_ranks_committed,
    datasets::a_pod_waits_for_streams_and_follows_datasets,
    datasets::pods_mount_datasets_from_the_nodes_cache_or_a_shared_volume,
    told::what_it_waits_for_and_how_long,
    told::that_it_was_killed_for_memory,
    told::a_gang_waits_for_an_image_that_is_late_on_one_node,
    told::nodes_and_images_as_they_change,
    load::lists_come_in_pages,
    load::reads_do_not_grow_with_jobs,
    load::the_first_jobs_of_a_burst_do_not_wait_for_the_last,
    faults::a_server_that_is_away_ends_nothing,
    faults::a_ttl_that_deletes_what_finished_runs_nothing_again,
    absence::answers_after_45_seconds_start_nothing_twice,
    absent_peer::a_gang_is_paused_in_its_pods_and_goes_on,
    absence::a_guard_ends_in_its_pod_when_the_peer_is_away_past_the_grace,
    absence::without_a_guard_it_is_given_back_when_nothing_of_it_can_run,
    absence::clocks_that_are_ten_minutes_apart_lose_no_output_and_end_nothing,
    absence::long_lines_come_whole_and_progress_bars_come_live,
    kueue::no_job_goes_past_a_queue_that_nobody_could_ask_about,
    kueue::a_group_without_its_resource_is_done_without,
    kueue::a_queue_that_comes_is_used_and_one_that_goes_gives_back,
    kueue::a_queue_says_when_and_takes_back,
    kueue::without_a_guard_a_queue_starts_it_once,
    tenants::a_tenant_runs_in_its_own_namespace_under_its_own_account,
    sites::jobs_run_under_a_quota_a_limit_range_and_restricted_pod_security,
    sites::gpus_of_a_dra_driver_are_counted_and_claimed,
    confinement::daemons_peers_and_pods_stay_in_the_rig,
    containers::a_guard_enters_any_image,
    incluster::without_a_way_to_a_cluster_it_says_what_to_do,
    deploy::the_account_may_what_the_backend_does_and_no_more,
    deploy::the_image_drives_the_cluster_it_runs_in,
    // Last, because it kills the API server, and controllers take a while to find it again.
    mesh::jobs_over_kubernetes_and_a_local_cluster,
    fake::a_pod_that_is_started_twice_runs_once,
    fake::a_pod_that_went_while_nobody_watched_is_missed,
];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [alone, name] = args.as_slice()
        && alone == ALONE
    {
        return run_here(name);
    }
    let arguments = Arguments::read();
    runner::main(&arguments, SCENARIOS, |chosen, report| {
        let (fake, mut real): (Vec<&Scenario>, Vec<&Scenario>) =
            chosen.iter().copied().partition(|s| s.name.starts_with("fake::"));
        for scenario in fake {
            run_in_a_process(Command::new(this_program()), scenario, report);
        }
        let possible = if arguments.has("--run") {
            cluster::check()
        } else {
            Err("deploy/test kubernetes runs it".into())
        };
        if let Err(why) = possible {
            return report.skip(&real, &why);
        }
        if let Err(why) = pytorch::installed() {
            let needing: Vec<&Scenario> = real.extract_if(.., |s| s.name.starts_with("pytorch::")).collect();
            report.skip(&needing, &why);
        }
        let queue = Mutex::new(real.into_iter());
        let next = || queue.lock().expect("a queue").next();
        std::thread::scope(|scope| {
            for _ in 0..CLUSTERS {
                scope.spawn(|| run_on_a_cluster(std::iter::from_fn(next), report));
            }
        });
    })
}

fn this_program() -> std::path::PathBuf {
    std::env::current_exe().expect("this program")
}

/// Runs scenarios one after another on one cluster. After a failure, the next one gets a new cluster.
fn run_on_a_cluster<'a>(scenarios: impl Iterator<Item = &'a Scenario>, report: &Report) {
    let mut running = None;
    for scenario in scenarios {
        let mut cluster = match running.take().map_or_else(Cluster::start, Ok) {
            Ok(cluster) => cluster,
            Err(why) => {
                println!("the cluster did not start: {why}");
                return report.record(scenario.name, Verdict::Failed, Duration::ZERO);
            }
        };
        if run_in_a_process(cluster.command(&this_program()), scenario, report) {
            running = Some(cluster);
        } else {
            cluster.keep_logs();
        }
    }
}

/// Runs one scenario through `command`, which starts this program, and says whether it passed.
fn run_in_a_process(mut command: Command, scenario: &Scenario, report: &Report) -> bool {
    let begun = Instant::now();
    let ended = command.args([ALONE, scenario.name]).output().expect("this program starts");
    // The lock keeps the output and the verdict together when another scenario ends at the same moment.
    let _together = std::io::stdout().lock();
    print!("{}", String::from_utf8_lossy(&[ended.stdout, ended.stderr].concat()));
    let passed = ended.status.success();
    report.record(scenario.name, if passed { Verdict::Passed } else { Verdict::Failed }, begun.elapsed());
    passed
}

/// Runs one scenario in this process, which gets a clock of its own. A failure is a panic.
fn run_here(name: &str) -> ExitCode {
    if !speed::has_clock() {
        return speed::with_clock(&[]);
    }
    if std::env::var_os("RUST_LOG").is_some() {
        let filter = tracing_subscriber::EnvFilter::from_default_env();
        tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    }
    (SCENARIOS.iter().find(|s| s.name == name).expect("a scenario of that name").run)();
    ExitCode::SUCCESS
}
