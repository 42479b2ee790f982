//! A researcher reads logs, compares a sweep, and resumes a job. An administrator manages nodes and users.

use std::fs;

use serde_json::{Value, json};

use super::harness::{cli, until};
use super::looks_right_on;
use super::sign_in::Scene;

impl Scene {
    pub fn open_as(&self, user: &str, role: &str) {
        self.run(&format!("user add {user} --role {role} --tenant vision"));
        self.browser.open(&format!("{}/#token={}", self.plain, self.run(&format!("user token {user}"))));
        self.shows("#me", user);
    }

    /// Submits a job of the tenant `vision`, and opens its page once it has ended.
    fn open_ended(&self, mut spec: Value) -> String {
        spec["tenant"] = "vision".into();
        let id = self.post(&spec.to_string(), &[]);
        cli(&self.peer.state, &["wait", &id]);
        self.browser.open(&format!("{}/jobs/{id}", self.plain));
        id
    }

    fn pane_is(&self, stream: &str, text: &str) {
        let script =
            format!("document.querySelector('[data-stream={stream}] pre')?.textContent === {}", json!(text));
        self.browser.until(text, &script);
    }

    fn choose(&self, name: &str, value: &str) {
        self.browser.until("the choice", &format!("document.querySelector('main [name={name}]')"));
        self.browser.run(&format!(
            "const field = document.querySelector('main [name={name}]'); field.value = {value:?}; field.form.requestSubmit()"
        ));
    }

    pub fn act(&self, button: &str, fields: &[(&str, &str)]) {
        self.browser.click(button);
        for (name, text) in fields {
            self.browser.click(&format!("#ask [name={name}]"));
            self.browser.keys(text);
        }
        self.browser.click("#ask-go");
    }

    pub fn fits_a_phone(&self, name: &str) {
        looks_right_on(&self.browser, name, &[(360, 800)]);
    }
}

#[test]
fn logs_have_colours_choices_a_search_and_a_download() {
    let Some(scene) = Scene::start() else { return };
    let browser = &scene.browser;
    scene.open_as("ada", "member");
    let run = r#"printf '\033[1;31mred\033[0m <img src=x>\033]8;;javascript:x\007 link\033]8;;\007\033[2J\342\200\256\n' >&2
        printf 'ne\033[38;5;46medle (%s)\033[m\n' $STARLING_EPOCH; seq 600; exit 1"#;
    let id = scene.open_ended(json!({ "run": run, "retries": 1 }));
    scene.shows("[data-stream=stderr] pre", "red <img src=x> link\u{fffd}\n");
    scene.pane_is("stdout", &(101..=600).map(|n| format!("{n}\n")).collect::<Vec<_>>().concat());
    scene.shows("#logs .bold.c1", "red");
    assert_eq!(browser.run("return document.querySelector('pre.logs :not(span)')"), Value::Null);

    // The match lies before the tail, and changes its colour halfway.
    browser.keys("/NEEDLE (\u{e007}");
    scene.pane_is("stdout", "needle (2)\n");
    scene.shows("#logs", "1 line matches");
    scene.choose("attempt", "1");
    scene.pane_is("stdout", "needle (1)\n");
    scene.shows("#logs .c2", "1)");
    browser.download_into(scene.folder.path());
    browser.click("#log-download");
    let name = browser.run("return document.querySelector('#log-download').download");
    let file = scene.folder.path().join(name.as_str().expect("a name"));
    until("the whole log is saved", || match fs::read_to_string(&file) {
        Ok(text) if text.contains("edle (1)\x1b[m\n1\n") && text.contains("\n600\n") => Ok(()),
        other => Err(format!("{id}: {other:?}")),
    });
    scene.no_script_failed();
}

#[test]
fn a_sweep_is_compared_and_its_failed_job_is_resumed_and_run_again() {
    let Some(scene) = Scene::start() else { return };
    let browser = &scene.browser;
    scene.open_as("ada", "member");
    let run = r#"cd "$CHECKPOINT_PATH"; [ -e saved ] && { echo continued; exit; }; echo 1 >saved
        "$STARLING_BIN" checkpoint commit >/dev/null 2>&1
        echo "starling-metrics: step=1 loss=$STARLING_ARRAY_INDEX.5"; exit $STARLING_ARRAY_INDEX"#;
    let array = scene.open_ended(json!({ "run": run, "array": "0-1", "checkpoint": "auto" }));
    browser.until("both curves", "document.querySelectorAll('polyline.curve').length === 2");
    for (order, first) in [("metric%3Aloss", "0"), ("-metric%3Aloss", "1")] {
        browser.click(&format!("th a[href$='={order}']"));
        scene.shows("th[aria-sort]", if first == "0" { "loss ▴" } else { "loss ▾" });
        scene.shows("tbody th", first);
    }
    scene.fits_a_phone("array");
    browser.click("tr:has(.state.failed) a.name");
    scene.act("[data-act$=resume]", &[("max_runtime", "2x"), ("variable", "RATE=a=b")]);
    scene.shows("#ask[open] #ask-error", "max_runtime");
    browser.run("document.querySelector('#ask [name=max_runtime]').value = '2h'");
    browser.click("#ask-go");
    scene.pane_is("stdout", "continued\n");
    scene.shows("pre.spec", "2h");
    scene.shows("pre.spec", "a=b");

    browser.open(&format!("{}/jobs/{array}", scene.plain));
    scene.shows(".state.big", "succeeded");
    scene.act("[data-act$=rerun]", &[]);
    scene.shows("main", "This job is a rerun of");
    scene.shows("main", "Submitted byada");
    scene.shows(".state.big", "failed");
    scene.no_script_failed();
}

#[test]
fn an_administrator_manages_nodes_and_users_and_reads_that_in_the_audit_log() {
    let Some(scene) = Scene::start() else { return };
    let browser = &scene.browser;
    scene.open_as("root", "admin");
    browser.click("nav a[href='/nodes']");
    scene.act("[data-act*='/cordon']", &[("reason", "<b>fan")]);
    scene.shows("tr:has(.cordoned)", "<b>fan");
    scene.act("[data-act*='/uncordon']", &[]);
    scene.shows("tbody .state", "ready");

    browser.click("nav a[href='/users']");
    scene.act("[data-act='POST /v1/users']", &[("name", "bob"), ("tenants", "a b")]);
    scene.shows("[data-key=u-bob]", "a, b");
    scene.act("[data-act='POST /v1/users/bob/tokens']", &[]);
    let token = browser.until("the token", "document.querySelector('#issued[open] code')?.textContent");
    browser.click("#issued button");
    scene.fits_a_phone("users");
    browser.click("nav a[href='/storage']");
    scene.shows("main[data-view=Storage] tbody", "berlin");
    browser.click("nav a[href='/audit']");
    for action in ["node.cordon", "user.add", "token.create"] {
        scene.shows("main tbody", action);
    }

    browser.open(&format!("{}/users#token={}", scene.plain, token.as_str().expect("a token")));
    scene.shows("#toast", "does not administer the mesh");
    scene.shows("#me", "bob");
    scene.lacks("/nodes");
    scene.run("reserve --tenant a --gpus 4 --for 1h");
    browser.open(&format!("{}/tenants/a", scene.plain));
    scene.shows(".tiles", "4GPUs held, 4 of them reserved and idle");
    scene.no_script_failed();
}
