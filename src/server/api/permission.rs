//! The permission that each route declares.

/// Who may call a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Permission {
    /// Anybody, without credentials.
    Public,
    /// Every user. The answer holds only what belongs to the caller's tenants.
    View,
    /// Members, for their own tenants, and administrators.
    Use,
    /// Administrators of the mesh, and the administrator of the cluster that the call is about.
    AdministerCluster,
    /// Administrators of the mesh.
    Administer,
}
