//! Tests that `limits.jobs` does not stall a job that was accepted.

use super::*;

#[test]
fn a_coordinator_at_its_limit_starts_the_jobs_that_the_other_replicas_accepted() {
    let mut mesh = Mesh::new(&[("a", 64), ("b", 64), ("c", 64)]);
    mesh.sites.get_mut(&name("a")).expect("a site").core.cfg.jobs_max = 20;
    let submit = |mesh: &mut Mesh, count: usize| {
        let jobs: Vec<JobId> = (0..count).map(|_| mesh.submit("b", job(1, 50))).collect();
        mesh.run(Span::secs(15));
        jobs
    };
    let held = |mesh: &Mesh| mesh.sites[&name("a")].core.acceptor.counts().0;
    submit(&mut mesh, 20);
    assert_eq!(held(&mesh), 20);
    let late = submit(&mut mesh, 20);
    let coordinated = late.iter().filter(|job| mesh.get("b", **job).homes()[0].peer == name("a")).count();
    assert!(coordinated > 0);
    assert_eq!((mesh.gpus.len(), held(&mesh)), (40, 20 + coordinated));
    submit(&mut mesh, 120);
    assert_eq!(held(&mesh), 40, "it stops at twice its limit");
}
