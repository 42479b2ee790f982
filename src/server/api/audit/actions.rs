//! The stable action name of each call that the audit log records. docs/how-to/audit.md lists them.

use axum::http::{Method, Uri};

use crate::api::Caller;

/// Method, route and action. People's searches depend on these names, so they never change.
pub(super) const ACTIONS: &[(&str, &str, &str)] = &[
    ("POST", "/v1/jobs", "job.submit"),
    ("POST", "/v1/submissions", "batch.submit"),
    ("POST", "/v1/jobs/{id}/cancel", "job.cancel"),
    ("POST", "/v1/jobs/{id}/resume", "job.resume"),
    ("POST", "/v1/jobs/{id}/move", "job.move"),
    ("POST", "/v1/jobs/{id}/release", "job.release"),
    ("POST", "/v1/jobs/{id}/confirm-lost", "job.confirm_lost"),
    ("POST", "/v1/jobs/{id}/checkpoint", "checkpoint.publish"),
    ("POST", "/v1/jobs/{id}/checkpoints/reject", "checkpoint.reject"),
    ("GET", "/v1/jobs/{id}/logs", "logs.read"),
    ("GET", "/v1/local/jobs/{id}/logs", "logs.read"),
    ("GET", "/v1/jobs/{id}/outputs", "outputs.list"),
    ("GET", "/v1/jobs/{id}/output", "outputs.read"),
    ("GET", "/v1/jobs/{id}/result", "outputs.list"),
    ("POST", "/v1/jobs/{id}/live-files", "files.read"),
    ("POST", "/v1/local/jobs/{id}/live-files", "files.read"),
    ("POST", "/v1/jobs/{id}/trees/{tree}/{action}", "files.read"),
    ("POST", "/v1/uploads/{tree}/{action}", "code.upload"),
    ("POST", "/v1/datasets/{name}/trees/{tree}/{action}", "dataset.read"),
    ("POST", "/v1/datasets/{name}/versions", "dataset.put"),
    ("DELETE", "/v1/datasets/{name}", "dataset.remove"),
    ("POST", "/v1/datasets/{name}/prefetch", "dataset.prefetch"),
    ("POST", "/v1/local/prefetch", "dataset.prefetch"),
    ("POST", "/v1/datasets/{name}/pin", "dataset.pin"),
    ("POST", "/v1/datasets/{name}/unpin", "dataset.unpin"),
    ("GET", "/v1/secrets", "secret.list"),
    ("PUT", "/v1/secrets/{name}", "secret.set"),
    ("DELETE", "/v1/secrets/{name}", "secret.remove"),
    ("POST", "/v1/secret-key", "secret.rotate_key"),
    ("POST", "/v1/services", "service.apply"),
    ("DELETE", "/v1/services/{name}", "service.delete"),
    ("POST", "/v1/services/{name}/rollback", "service.rollback"),
    ("POST", "/v1/services/{name}/keys", "service.add_key"),
    ("DELETE", "/v1/services/{name}/keys/{key}", "service.revoke_key"),
    ("POST", "/v1/images/prefetch", "image.prefetch"),
    ("POST", "/v1/local/images/prefetch", "image.prefetch"),
    ("POST", "/v1/reservations", "reservation.create"),
    ("DELETE", "/v1/reservations/{id}", "reservation.cancel"),
    ("PUT", "/v1/tenants/{name}", "quota.set"),
    ("DELETE", "/v1/tenants/{name}", "quota.remove"),
    ("POST", "/v1/tenants/{name}/reclaim", "quota.reclaim"),
    ("PUT", "/v1/pool", "pool.set"),
    ("POST", "/v1/drain", "cluster.drain"),
    ("POST", "/v1/undrain", "cluster.undrain"),
    ("POST", "/v1/cordon", "node.cordon"),
    ("POST", "/v1/uncordon", "node.uncordon"),
    ("POST", "/v1/trust/rotate", "trust.rotate"),
    ("POST", "/v1/trust/accept", "trust.accept"),
    ("POST", "/v1/tokens", "member.invite"),
    ("POST", "/v1/join/{address}", "member.connect"),
    ("DELETE", "/v1/members/{name}", "member.remove"),
    ("POST", "/v1/users", "user.add"),
    ("PATCH", "/v1/users/{name}", "user.set"),
    ("DELETE", "/v1/users/{name}", "user.remove"),
    ("POST", "/v1/users/{name}/tokens", "token.create"),
    ("DELETE", "/v1/users/{name}/tokens", "token.revoke"),
    ("DELETE", "/v1/users/{name}/tokens/{id}", "token.revoke"),
    ("POST", "/v1/api-token/rotate", "token.rotate"),
    ("POST", "/v1/sso/token", "sso.sign_in"),
    ("PUT", "/v1/sso/settings", "sso.set"),
    ("DELETE", "/v1/sso/settings", "sso.remove"),
    ("PUT", "/v1/sso/suspended/{name}", "sso.suspend"),
    ("DELETE", "/v1/sso/suspended/{name}", "sso.resume"),
    ("POST", "/v1/recovery", "mesh.recover"),
    ("POST", "/v1/silences", "incident.silence"),
];

/// These are not GET routes, but they change nothing or are steps of a call that is recorded itself.
pub(super) const UNRECORDED: &[&str] = &[
    "/v1/apply-locks/{id}",
    "/v1/datasets/{name}/check",
    "/v1/services/{name}/check",
    "/v1/local/census",
    "/v1/sso/start",
];
/// The actions of calls that are refused before their caller is known.
pub(super) const NO_CREDENTIALS: &str = "auth.missing";
pub(super) const BAD_CREDENTIALS: &str = "auth.fail";
/// The action of a read that is recorded only when it is refused.
pub(super) const OTHER_READ: &str = "api.read";
/// The action of any other call that has no name of its own.
pub(super) const OTHER_CALL: &str = "api.call";

/// The action of a route, if it has one.
pub(super) fn of_route(method: &str, route: &str) -> Option<&'static str> {
    let method = if method == "HEAD" { "GET" } else { method };
    ACTIONS.iter().find(|row| row.1 == route && row.0 == method).map(|row| row.2)
}

/// The action of a call that is recorded whatever its outcome.
pub(super) fn of_call(
    method: &Method,
    route: &str,
    uri: &Uri,
    caller: Option<&Caller>,
    has_users: impl FnOnce() -> bool,
) -> Option<&'static str> {
    let is_dry = || uri.query().is_some_and(|query| query.split('&').any(|part| part == "dry_run=true"));
    match of_route(method.as_str(), route) {
        Some("job.submit") if is_dry() => None,
        // Without users, these are the jobs' own calls. They are many, and each job's record has the newest.
        Some("checkpoint.publish") => has_users().then_some("checkpoint.publish"),
        // The peer that the user called has recorded the read.
        Some("logs.read") if matches!(caller, Some(Caller::Peer | Caller::Forwarded { .. })) => {
            Some("logs.serve")
        }
        Some("dataset.read") if matches!(uri.path().rsplit('/').next(), Some("offer" | "upload")) => {
            Some("dataset.upload")
        }
        None if !method.is_safe() && !UNRECORDED.contains(&route) => Some(OTHER_CALL),
        action => action,
    }
}

/// The action of a call that is recorded only because it was refused.
pub(super) fn of_refusal(method: &Method, route: &str) -> &'static str {
    of_route(method.as_str(), route).unwrap_or(if method.is_safe() { OTHER_READ } else { OTHER_CALL })
}
