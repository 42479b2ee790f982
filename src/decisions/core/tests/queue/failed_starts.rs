//! Whose fault a failed start is decides what becomes of the job.

use starling_model::cause::Cause;

use super::*;

const NO_VOLUME: &str = "the volume corpora (/mnt/corpora) is not available on n1: it lacks its marker file";

fn fail_starts(mesh: &mut Mesh, cluster: &str, why: Option<String>) {
    mesh.sites.get_mut(&name(cluster)).expect("a site").start_error = why;
}

#[test]
fn a_sweep_outlasts_ten_minutes_without_its_volume_or_its_secret() {
    for why in [NO_VOLUME, "tenant default has no secret TOK; store it"] {
        outlasts_ten_minutes_of(why);
    }
}

fn outlasts_ten_minutes_of(start_error: &str) {
    let mut mesh = Mesh::new(&[("a", 4)]);
    fail_starts(&mut mesh, "a", Some(start_error.into()));
    let sweep: Vec<JobId> = (0..4).map(|_| mesh.submit("a", job(1, 50))).collect();
    mesh.run(Span::secs(600));
    for id in &sweep {
        let record = mesh.get("a", *id);
        assert!(record.state == JobState::Pending && record.attempts.len() > 8, "{record:?}");
    }
    fail_starts(&mut mesh, "a", None);
    mesh.run(Span::secs(400));
    for id in sweep {
        let record = mesh.get("a", id);
        assert_eq!((record.state, record.failures), (JobState::Running, 0));
    }
}

#[test]
fn a_missing_program_is_tried_once_at_each_suitable_cluster() {
    for has_it in [None, Some("a"), Some("b"), Some("c")] {
        let mut mesh = Mesh::new(&[("a", 4), ("b", 4), ("c", 4), ("small", 1)]);
        for cluster in ["a", "b", "c"] {
            if has_it != Some(cluster) {
                fail_starts(&mut mesh, cluster, Some(Cause::ProgramMissing.sentence("`pyhton`")));
            }
        }
        let id = mesh.submit("a", job(2, 50));
        mesh.run(Span::secs(5));
        let record = mesh.get("a", id);
        let tried: BTreeSet<&str> = record.attempts.iter().map(|attempt| attempt.cluster.as_str()).collect();
        assert_eq!(tried.len(), record.attempts.len(), "{record:?}");
        match has_it {
            Some(_) => assert_eq!(record.state, JobState::Running, "{record:?}"),
            None => {
                assert_eq!((record.state, tried.len()), (JobState::Failed, 3), "{record:?}");
                assert_eq!(Cause::of_record(&record), Some(Cause::ProgramMissing));
            }
        }
    }
}

#[test]
fn a_group_with_a_missing_program_fails_its_job_once_no_cluster_is_left() {
    let mut mesh = Mesh::new(&[("a", 4), ("b", 4)]);
    for cluster in ["a", "b"] {
        fail_starts(&mut mesh, cluster, Some(Cause::ProgramMissing.sentence("`pyhton`")));
    }
    let id = mesh.submit("a", super::groups::gang(&[1, 1]));
    mesh.run(Span::secs(30));
    let record = mesh.get("a", id);
    assert_eq!((record.state, record.attempts.len()), (JobState::Failed, 2), "{record:?}");
    assert_eq!(Cause::of_record(&record), Some(Cause::ProgramMissing));
}
