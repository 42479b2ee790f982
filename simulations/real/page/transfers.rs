//! The transfers view shows a running transfer with what limits it, and updates by itself.

use super::Scene;

/// The tenant with a bandwidth quota.
pub const TENANT: &str = "slow";

pub fn are_shown_as_they_run(scene: &Scene) {
    let browser = &scene.browser;
    browser.open(&format!("{}/transfers", scene.origin));
    browser.until("the view is there", "document.querySelector('main').dataset.view === 'Transfers'");
    scene.mark();
    scene.submit(
        0,
        &format!("name: weights\ntenant: {TENANT}\noutputs: [out]\nrun: head -c 16M /dev/urandom >out\n"),
    );
    let row =
        "/outputs of weights.*of 16 MiB.*tenant quota/s.test(document.querySelector('main').textContent)";
    browser.until("the transfer is listed", row);
    scene.looks_right("transfers");
    assert!(scene.marked(), "the page was not loaded anew");
}
