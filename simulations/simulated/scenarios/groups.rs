//! Jobs with groups that compete for one cluster or one quota.

use starling_model::JobSpec;

use super::*;
use starling_world::with_groups;

fn gang(n: usize, sizes: &[u32], more: &str) -> JobSpec {
    with_groups(job(&format!("j{n}"), 1, 1, more), sizes)
}

fn finishes(field: &mut Field, attempts: usize, within: Span) {
    let finished = |field: &Field| field.ran.iter().filter(|ran| ran.finished).count();
    let took = field.run_until(within, |field| finished(field) == attempts);
    assert!(took.is_some(), "{} of {attempts} attempts finished", finished(field));
}

/// Submits a job whose groups each work for a second, and returns their number.
fn submit(field: &mut Field, at: usize, spec: JobSpec) -> usize {
    let groups = spec.groups.list.len();
    field.works.extend((0..groups).map(|group| (format!("{}-g{group}", spec.name), Span::secs(1))));
    field.submit(at, spec, Span::secs(1));
    groups
}

/// The time allowed is too short for any job to give up a gathering.
#[test]
fn queued_jobs_with_groups_take_turns_in_one_cluster() {
    let mixed: &[&[u32]] = &[&[1, 7], &[8], &[2, 2, 4], &[4, 4], &[5, 3]];
    for (shapes, tenants) in [(&mixed[3..4], 1), (mixed, 1), (mixed, 3)] {
        let mut field = Field::new(&[gpus(1, 8), vec![], vec![]], 3);
        field.submit(0, job("first", 1, 8, ""), Span::secs(40));
        field.run_for(Span::secs(2));
        let spec = |n: usize| gang(n, shapes[n % shapes.len()], &format!("tenant: t{}\n", n % tenants));
        let groups: usize = (0..12).map(|n| submit(&mut field, n % 3, spec(n))).sum();
        finishes(&mut field, 1, Span::secs(40));
        finishes(&mut field, 1 + groups, Span::secs(25));
    }
}

#[test]
fn urgent_jobs_with_groups_do_not_split_the_victims_of_one_cluster() {
    let mut field = Field::new(&[gpus(1, 8), vec![], vec![]], 3);
    for n in 0..2 {
        field.submit(0, job(&format!("low{n}"), 1, 4, "priority: low\n"), HOUR);
    }
    field.run_for(Span::secs(2));
    let groups = (0..3).map(|n| submit(&mut field, n, gang(n, &[4, 4], "priority: high\n"))).sum();
    finishes(&mut field, groups, Span::secs(25));
}

/// The jobs have no cluster in common, and the quota is enough for one of them, or for the first groups of two.
#[test]
fn jobs_with_groups_take_turns_on_a_quota() {
    let mut field = Field::new(&vec![gpus(1, 8); 8], 3);
    let patch = LimitsPatch { gpus: Some(Some(12)), ..LimitsPatch::default() };
    let set = ClientRequest::TenantSet { tenant: "vision".into(), patch: Some(Box::new(patch)) };
    assert!(matches!(field.ask(1, set), ClientResponse::Tenant(_)));
    field.run_for(Span::secs(2));
    for n in 0..12 {
        let more = format!("tenant: vision\nplacement: {{clusters: [c{}, c{}]}}\n", n % 4, 4 + n % 4);
        submit(&mut field, n % 8, gang(n, &[6, 6], &more));
    }
    // A share takes up to 26 s to pass from one cluster to another.
    finishes(&mut field, 24, Span::secs(12 * 30));
}
