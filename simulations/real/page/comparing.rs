//! A member lands on their own jobs, compares two of them, and changes how their curves are drawn.

use std::fs;

use super::harness::command;
use super::sign_in::Scene;

const TRAIN: &str = r#"for loss in 100 10 0 1; do step=$((step + 1)); echo "starling-metrics: step=$step loss=$loss"; done
sleep "$1"
"#;

#[test]
fn a_member_lands_on_its_jobs_and_compares_their_curves_and_code() {
    let Some(scene) = Scene::start() else { return };
    let browser = &scene.browser;
    scene.open_as("ada", "member");
    scene.shows("main", "You have not submitted any jobs");
    scene.fits_a_phone("no-jobs");

    let code = scene.folder.path().join("code");
    fs::create_dir(&code).expect("a folder");
    fs::write(code.join("train.sh"), TRAIN).expect("written");
    let token = scene.run("user token ada");
    let submit = |name: &str, seconds: &str| {
        fs::write(code.join("model.txt"), name).expect("written");
        fs::write(code.join(format!("{name}.txt")), "").expect("written");
        let file = scene.folder.path().join("job.yaml");
        fs::write(&file, format!("name: {name}\nworkdir: code\nmax_runtime: 1h\nrun: sh train.sh {seconds}"))
            .expect("written");
        let output = command()
            .current_dir(scene.folder.path())
            .args(["--peer", &scene.plain, "--token", &token, "submit"])
            .arg(&file)
            .output();
        let output = output.expect("the binary starts");
        assert!(output.status.success(), "{output:?}");
    };
    submit("short", "0");
    submit("long", "600");
    scene.shows("tr:has(.state.succeeded) a.name", "short");
    scene.shows("tr:has(.state.running) a.name", "long");
    scene.shows("tr:has(.state.succeeded) .metrics", "loss 1 ");
    scene.shows("tr:has(.state.running) .metrics", "loss 1 ");
    scene.shows("tr:has(.state.running) [data-after=' left']", " min");
    scene.fits_a_phone("own-jobs");

    browser.click("#selection input");
    browser.click("[data-compare]");
    scene.shows(".differences", "sh train.sh 600");
    let files = "[...document.querySelectorAll('.files code')].map((e) => e.textContent).join(' ')";
    browser.until("the files that differ", &format!("{files} === 'long.txt model.txt'"));
    scene.shows(".files tbody", "absent");
    browser.until("both curves", "document.querySelectorAll('.curve[data-values$=\"4:1\"]').length === 2");
    browser.click("[aria-label='Log scale for loss']");
    scene.shows(".charts", "leaves out 2 values of zero or less");
    browser.click(".smoothing a[href$='smooth=0.9']");
    browser.until("smoothing", "document.querySelector('.reported')");
    scene.run("cancel long");
    scene.shows("tr:has(.state.cancelled) a.name", "long");
    browser.until("the choices last", "document.querySelector('[aria-label*=logarithmic] .reported')");
    scene.fits_a_phone("comparison");

    // The address alone brings the same view back.
    browser.open(browser.run("return location.href").as_str().expect("an address"));
    browser.until("the same view", "document.querySelector('[aria-label*=logarithmic] .reported')");
    scene.shows(".files", "model.txt");
    browser.click("nav a[href='/overview']");
    scene.shows(".tiles", "GPUs free");
    scene.no_script_failed();
}

#[test]
fn a_sweep_is_submitted_and_edited_as_a_key() {
    let Some(scene) = Scene::start() else { return };
    let browser = &scene.browser;
    scene.open_as("ada", "member");
    browser.click("a[href='/submit']");
    scene.submit_text(r"'sweep: {rate: [41, 42]}\nrun: [echo, \'starling-metrics: loss={rate}\']'");
    scene.shows("main", "1: rate=42");
    scene.shows(".state.big", "succeeded");
    browser.click("a[href^='/submit?from=']");
    scene.submit_text("box.value.replace(/rate: .*/, 'rate: 41..43')");
    scene.shows("main", "2: rate=43");
    scene.no_script_failed();
}
