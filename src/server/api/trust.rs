//! The routes that show and rotate the mesh's trust root.

use starling_model::access::WIRE_ACCESS;

use super::census::{names, refused};
use super::{Api, ApiResult};

/// Fails if a member is known to run a version that cannot work with `what`.
pub(super) fn check_versions(api: &Api, what: &str) -> ApiResult<()> {
    let view = api.handle.view();
    let older = view.members.values().filter(|member| {
        let build = member.report.as_ref().and_then(|report| report.build.as_ref());
        build.is_some_and(|build| build.wire < WIRE_ACCESS)
    });
    let older = names(older.map(|member| &member.peer));
    if older.is_empty() {
        return Ok(());
    }
    Err(refused(
        format!("these members run an older version, which does not support {what}: {older}"),
        "upgrade or remove them first",
    ))
}
