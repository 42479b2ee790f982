//! An inference service whose replicas are Slurm jobs.

use super::ground::Ground;
use super::service_calls::lives_at;

pub fn a_service_is_updated_under_load_and_outlives_its_peer(ground: &mut Ground) {
    let folder = ground.folder("service");
    let (mesh, ..) = ground.mesh();
    lives_at("beta", &mesh.loc.state, &folder, || {
        mesh.beta.kill();
        mesh.beta.again();
    });
}
