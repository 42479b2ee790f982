//! Marks the files that the store may share with a job of another user.
//!
//! The store shares equal files among tenants, so it must not link a file that a job can still change. Taking a file
//! from its owner does not end the descriptors and mappings that exist. So the proof is that the job never could write:
//! the store's user has made the file, and never let anybody else write to it. That user then seals the file by making it
//! read-only, and never writes to a sealed file, under whatever name the job presents it.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

/// Smaller files are always copied.
pub const SEALED_BYTES_MIN: u64 = crate::assembly::REFLINK_BYTES_MIN;
const ATTRIBUTE_NAMES_BYTES_MAX: usize = 1024;

/// Seals a finished file, unless somebody else may have opened it for writing.
pub fn seal(file: &File) -> io::Result<()> {
    match own_mode(file).filter(|mode| mode & 0o022 == 0) {
        Some(mode) => file.set_permissions(Permissions::from_mode(mode & 0o555)),
        None => Ok(()),
    }
}

/// Whether this user has sealed the file.
pub(crate) fn is_sealed(file: &File, executable: bool) -> bool {
    own_mode(file) == Some(if executable { 0o555 } else { 0o444 }) && lacks_acl(file)
}

fn own_mode(file: &File) -> Option<u32> {
    let meta = file.metadata().ok()?;
    (meta.is_file() && meta.uid() == rustix::process::geteuid().as_raw()).then_some(meta.mode() & 0o7777)
}

/// A file inherits an ACL from the job's folder. That could shut out another tenant, or on NFS 4 let the job write.
fn lacks_acl(file: &File) -> bool {
    let mut names = [0u8; ATTRIBUTE_NAMES_BYTES_MAX];
    match rustix::fs::flistxattr(file, &mut names[..]) {
        Ok(len) => !names[..len].split(|byte| *byte == 0).any(|name| name.starts_with(b"system.")),
        Err(error) => error == rustix::io::Errno::NOTSUP,
    }
}
