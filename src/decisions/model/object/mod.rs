//! Named, versioned objects: the one generic record, on which datasets and later kinds are built.
//!
//! A kind is one type that implements [`Kind`]. The register stores its value as opaque JSON in an [`ObjectRecord`], and
//! changes it only by compare-and-swap on the version. docs/development/decisions/18-objects.md states the guarantees.
//!
//! An object can also list *trees* (immutable, content-addressed folders), whose copies are stored by peers called
//! *holders*. The *catalog* is the mesh-wide list of names.

mod record;
#[cfg(test)]
mod tests;
mod trees;

use std::collections::BTreeMap;
use std::fmt;

use ring::digest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_base::{BoundedVec, Home, ObjectId};

use crate::files::{Role, StoredTree};
use crate::mesh::feature::Feature;
use crate::record::files::Files;
use crate::report::MemberView;
use crate::spec::files::Restriction;
pub use record::{Content, ObjectChange, ObjectRecord, ObjectWrite};
pub use trees::{Keeping, TreeEdit};

/// The most names of all kinds that a mesh has. A deleted object keeps its name's place until that is reclaimed.
pub const NAMES_MAX: usize = 131_072;
/// The most names while a member lacks [`Feature::ManyNames`].
pub const OLDER_NAMES_MAX: usize = 4_096;
/// The longest name, in bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// The most trees that one object lists.
pub const TREES_MAX: usize = 100;
/// The most clusters at which one tree is pinned.
pub const PINS_MAX: usize = 16;
/// The size up to which a write may grow an object. The rest of a record's room is left for repairs.
pub const OBJECT_BYTES_MAX: usize = 48 * 1024;

/// The value of one kind of object.
pub trait Kind: Serialize + DeserializeOwned + Clone + Send + Sync {
    /// The kind's name, such as `dataset`. It is stored, so it must never change. Each kind has its own names.
    const KIND: &'static str;

    /// Says what is wrong with a value that is about to be written.
    fn validate(&self) -> Result<(), String> {
        Ok(())
    }
}

/// Says why a text cannot be the name of an object.
pub fn check_name(name: &str) -> Result<(), String> {
    let valid = name.len() <= NAME_BYTES_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'));
    let rule = || {
        format!(
            "a name has 1 to {NAME_BYTES_MAX} letters, digits, dots, underscores and hyphens, and starts with a \
             letter or digit"
        )
    };
    valid.then_some(()).ok_or_else(rule)
}

/// A name within its kind.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ObjectName {
    /// The kind.
    pub kind: String,
    /// The name.
    pub name: String,
}

impl ObjectName {
    /// The name of an object of kind `K`.
    pub fn of<K: Kind>(name: &str) -> Self {
        Self { kind: K::KIND.into(), name: name.into() }
    }

    /// Says why no object can have this name.
    pub fn check(&self) -> Result<(), String> {
        check_name(&self.kind).and_then(|()| check_name(&self.name))
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.name)
    }
}

/// A name and the first replicas of its register. The members agree on one origin for each name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectOrigin {
    /// The name, followed by `~` and the catalog's epoch unless that was 0. See [`Self::object`].
    pub name: ObjectName,
    /// The replicas of generation 0.
    pub homes: BoundedVec<Home, 5>,
}

impl ObjectOrigin {
    /// The origin as proposed in an epoch of the catalog. In this way, a reclaimed name gets a register with a new id.
    pub fn in_epoch(&self, epoch: u64) -> Self {
        let mut name = self.object();
        if epoch > 0 {
            name.name = format!("{}~{epoch}", name.name);
        }
        Self { name, homes: self.homes.clone() }
    }

    /// The name by which users know the object.
    pub fn object(&self) -> ObjectName {
        let ObjectName { kind, name } = &self.name;
        ObjectName { kind: kind.clone(), name: name.split_once('~').map_or(&**name, |(name, _)| name).into() }
    }

    /// The epoch in which it was proposed. The object's versions start above this number.
    pub fn epoch(&self) -> u64 {
        self.name.name.split_once('~').and_then(|(_, epoch)| epoch.parse().ok()).unwrap_or(0)
    }

    /// The register's id, which certifies this origin.
    pub fn id(&self) -> ObjectId {
        let mut hash = digest::Context::new(&digest::SHA256);
        let name = [b"object", self.name.kind.as_bytes(), self.name.name.as_bytes()];
        let homes = self.homes.iter().flat_map(|home| [home.peer.as_str().as_bytes(), &home.store.0]);
        for part in name.into_iter().chain(homes) {
            hash.update(&(part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        ObjectId(hash.finish().as_ref()[..20].try_into().expect("20 of 32"))
    }
}

/// An object as it was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object<K> {
    /// The object's name.
    pub name: String,
    /// Rises with every write, also across a deletion. The holders' work on its trees does not change it.
    pub version: u64,
    /// The tenant whose bandwidth its copies use.
    pub tenant: String,
    /// Where copies of its trees may be stored.
    pub restriction: Restriction,
    /// The object's value.
    pub body: K,
    /// The object's trees and their copies.
    pub files: Files,
    /// The trees that are registered in place or pinned, by number.
    pub keeping: BTreeMap<u64, Keeping>,
    /// The replicas of its record.
    pub replicas: Vec<Home>,
}

impl<K: Kind> Object<K> {
    /// Reads a record of this kind. A deleted object gives none.
    pub fn of(record: &ObjectRecord) -> Result<Option<Self>, serde_json::Error> {
        let Some(content) = &record.content else { return Ok(None) };
        Ok(Some(Self {
            name: record.origin.object().name,
            version: record.version,
            tenant: content.tenant.clone(),
            restriction: content.restriction.clone(),
            body: serde_json::from_str(&content.body)?,
            files: record.files.clone(),
            keeping: record.keeping.clone(),
            replicas: record.homes().to_vec(),
        }))
    }

    /// The tree with this number.
    pub fn tree(&self, version: u64) -> Option<&StoredTree> {
        self.files.tree(Role::Version { version })
    }

    /// A draft that changes nothing yet.
    pub fn edit(&self) -> Draft<K> {
        Draft { restriction: self.restriction.clone(), ..Draft::new(&self.tenant, self.body.clone()) }
    }
}

/// The next value of an object, and the changes to its trees that are made in the same write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Draft<K> {
    /// The tenant whose bandwidth its copies use.
    pub tenant: String,
    /// Where copies of its trees may be stored.
    pub restriction: Restriction,
    /// The value to write.
    pub body: K,
    /// The changes, in order. Trees that they do not name stay as they are.
    pub trees: Vec<TreeEdit>,
}

impl<K> Draft<K> {
    /// A draft without a restriction or trees.
    pub fn new(tenant: &str, body: K) -> Self {
        Self { tenant: tenant.into(), restriction: Restriction::default(), body, trees: Vec::new() }
    }
}

/// What a read-modify-write does with the object that it has read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit<K> {
    /// Creates or replaces it.
    Put(Draft<K>),
    /// Deletes it, with all its trees.
    Delete,
    /// Leaves it as it is.
    Keep,
}

impl MemberView {
    /// Whether the member runs a version that keeps objects. None means that it has not been heard from yet.
    pub fn keeps_objects(&self) -> Option<bool> {
        self.supports(Feature::Data).known()
    }
}
