//! On XFS, storing and restoring a tree copies no bytes, and the copies stay independent.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use starling_data::{ErrorKind, Limits, Store, StoreConfig, scan_folder};
use starling_harness::mesh::SmallDisk;

fn spoil(folder: &Path) {
    fs::File::options()
        .write(true)
        .open(folder.join("weights"))
        .unwrap()
        .write_all_at(b"spoilt", 5 << 20)
        .unwrap();
}

#[tokio::test]
#[ignore = "it runs in deploy/test long"]
async fn a_checkpoint_is_stored_and_restored_without_a_copy() {
    let root = tempfile::tempdir().unwrap();
    let disk = SmallDisk::xfs(&root.path().join("disk"), 1_000);
    let [saved, trees, first, second, third] =
        ["saved", "trees", "1", "2", "3"].map(|name| disk.0.join(name));
    let weights: Vec<u8> = (0..8_u32 << 20).flat_map(u32::to_le_bytes).collect();
    fs::create_dir(&saved).unwrap();
    fs::write(saved.join("weights"), &weights).unwrap();
    let free = || rustix::fs::statvfs(&disk.0).map(|disk| disk.f_bfree * disk.f_frsize).unwrap();
    let before = free();

    let store = Store::open(&trees, StoreConfig::default()).unwrap();
    let hold = store.import(&scan_folder(&saved, Limits::NONE, |_| {}).unwrap()).await.unwrap();
    hold.checkout(&first).await.unwrap();
    assert!(free() + (4 << 20) > before, "{} bytes were used", before - free());

    spoil(&saved);
    spoil(&first);
    hold.checkout(&second).await.unwrap();
    assert!(fs::read(second.join("weights")).unwrap() == weights);

    spoil(&trees.join("complete").join(hold.id().to_string()).join("files"));
    assert_eq!(hold.checkout(&third).await.unwrap_err().kind, ErrorKind::Corrupt);
}
