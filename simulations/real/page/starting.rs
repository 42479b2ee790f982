//! A researcher starts work in the web UI: adds a secret, submits and edits a job, and deletes several.

use serde_json::json;

use super::harness::cli;
use super::sign_in::Scene;

impl Scene {
    pub fn submit_text(&self, change: &str) {
        self.browser.until("the job file", "document.querySelector('#job-form')");
        self.browser
            .run(&format!("const box = document.querySelector('textarea[name=spec]'); box.value = {change}"));
        self.browser.click("button[value=submit]");
    }
}

#[test]
fn a_job_with_a_secret_is_submitted_edited_and_deleted() {
    let Some(scene) = Scene::start() else { return };
    let browser = &scene.browser;
    browser.time_zone("Asia/Tokyo");
    scene.open_as("ada", "member");
    browser.click("nav a[href='/secrets']");
    scene.act("[data-act^=PUT]", &[("name", "WORD"), ("value", "sesame")]);
    scene.shows("tbody", "WORD");

    browser.click("nav a[href='/jobs']");
    browser.click("a[href='/submit']");
    scene.submit_text("box.value + '<b>: 1'");
    scene.shows("output li", "<b>");
    scene.fits_a_phone("submit");
    scene.submit_text("box.defaultValue + 'secrets: [NOPE]'");
    scene.shows("output .bad", "NOPE");
    scene.submit_text(r#"box.defaultValue + '  echo "length ${#WORD}"\nsecrets: [WORD]'"#);
    scene.shows("#logs", "length 6");
    scene.shows("pre.command", "for step in");
    browser.until("every report", "document.querySelector('.curve')?.dataset.values.endsWith('4:15 5:12')");
    // The middle of the chart is step 3.
    browser.click(".plot:has(.curve) svg");
    scene.shows("#tip", "20 · step 3");
    scene.shows(".foot time", "GMT+9");

    browser.click("a[href^='/submit?from=']");
    scene.submit_text("box.value.replace('name: hello', 'name: again').replace('length', 'edited')");
    scene.shows("#logs", "edited 6");
    scene.shows(".state.big", "succeeded");
    scene.lacks("sesame");

    let held = scene.post(&json!({ "tenant": "vision", "run": "true", "hold": true }).to_string(), &[]);
    browser.click("nav a[href='/jobs']");
    browser.until("three jobs", "document.querySelectorAll('tbody input').length === 3");
    browser.click("#selection input");
    for (action, outcome) in [("delete", "did not work for 1 of 3 jobs"), ("cancel", "Done")] {
        browser.click(&format!("[data-each={action}]"));
        browser.click("#several [value=go]");
        scene.shows("#several h2", outcome);
        browser.click("#several [value=no]");
    }
    browser.until("the job that was not deleted", "document.querySelectorAll('tbody input').length === 1");
    assert!(cli(&scene.peer.state, &["job", "show", &held]).ok().out.contains("cancelled"));
    scene.no_script_failed();
}

#[test]
fn a_page_works_while_other_tabs_hold_all_streams() {
    let Some(scene) = Scene::start() else { return };
    let browser = &scene.browser;
    scene.open_as("ada", "member");
    let run = "trap 'echo second; exit' TERM; echo first; sleep 600 & wait";
    let id = scene.post(&json!({ "tenant": "vision", "run": run }).to_string(), &[]);
    // Windows of their own stay visible, as tabs would not.
    browser.run(&format!(
        "window.others = [1, 2, 3, 4].map((n) => open('/jobs/{id}', n, 'width=400,height=400'))"
    ));
    let all_show = |selector: &str, text: &str| {
        let script =
            format!("others.every((w) => w.document.querySelector({selector:?})?.textContent === {text:?})");
        browser.until(text, &script);
    };
    all_show("pre.logs", "first\n");
    scene.run(&format!("cancel {id}"));
    all_show("pre.logs", "first\nsecond\n");
    all_show(".state.big", "cancelled");
    scene.no_script_failed();
}
