//! Users sign in with a token and with single sign-on, on loopback and over TLS, and see only their own tenants.

use std::fs;

use axum::http::Method;
use serde_json::Value;
use starling_harness::process::Process;

use super::driver::Browser;
use super::harness::{ask, cli, command};
use super::looks_right_on;
use super::provider::{CLIENT_ID, Provider};

const FORM: &str = "document.querySelector('#signin')?.hidden === false";

/// Pictures of a 4K screen take seconds, and these pages have no layout of their own for it.
fn looks_right(browser: &Browser, name: &str) {
    looks_right_on(browser, name, &[(360, 800), (1280, 720)]);
}

/// One peer with both kinds of listener, and a browser.
pub struct Scene {
    pub browser: Browser,
    pub peer: Process,
    pub plain: String,
    tls: String,
    pub folder: tempfile::TempDir,
}

impl Scene {
    pub fn start() -> Option<Self> {
        let Some(browser) = Browser::start() else {
            println!("not tried: the page in a browser: no chromium with chromedriver here");
            return None;
        };
        let folder = tempfile::tempdir().expect("a folder");
        let state = folder.path().join("state");
        let mut up = command();
        up.args(["up", "--name", "berlin", "--virtual-gpus", "H100:8"]);
        up.args(["--listen", "127.0.0.1:0", "--api", "127.0.0.1:0", "--api-tls", "127.0.0.1:0"]);
        let peer = Process::start(&mut up, state);
        let mut scene = Self { browser, peer, plain: String::new(), tls: String::new(), folder };
        let about = scene.peer.get("/v1/peer");
        scene.plain = format!("http://{}", about["api"].as_str().expect("an address"));
        // The browser resolves every name below localhost to loopback by itself.
        let tls = about["api_tls"].as_str().expect("an address");
        scene.tls = format!("https://{}", tls.replace("127.0.0.1", "berlin.localhost"));
        Some(scene)
    }

    pub fn run(&self, line: &str) -> String {
        cli(&self.peer.state, &line.split(' ').collect::<Vec<_>>()).ok().out.trim().to_owned()
    }

    fn submit(&self, token: &str, name: &str, tenant: &str) -> String {
        let spec = format!(
            "name: {name}\ntenant: {tenant}\nresources: {{gpus: 2}}\nmax_runtime: 10m\nrun: echo started; sleep 600\n"
        );
        self.post(&spec, &[("authorization", &format!("Bearer {token}"))])
    }

    pub fn post(&self, spec: &str, headers: &[(&'static str, &str)]) -> String {
        let taken = ask(&self.peer.state, Method::POST, "/v1/jobs", Some(spec.as_bytes()), headers);
        taken.expect("accepted")["id"].as_str().expect("an id").to_owned()
    }

    fn enter(&self, token: &str) {
        self.browser.until("the form", FORM);
        self.browser.click("#token");
        self.browser.keys(token);
        self.browser.click("#signin button");
    }

    /// Waits until the element has this in its text.
    pub fn shows(&self, selector: &str, text: &str) {
        let script = format!("document.querySelector({selector:?})?.textContent.includes({text:?})");
        self.browser.until(&format!("{selector} shows {text}"), &script);
    }

    pub fn lacks(&self, text: &str) {
        let page = self.browser.run("return document.documentElement.outerHTML").to_string();
        assert!(!page.contains(text), "{text}: {page}");
    }

    fn stored(&self) -> Value {
        self.browser
            .run("return [...Object.keys(sessionStorage), ...Object.keys(localStorage)].sort().join(' ')")
    }

    /// Signs in at the provider, which has forgotten the browser.
    fn single_sign_on(&self, address: &str, account: &str) {
        self.browser.forget_cookies();
        self.browser.open(address);
        self.browser.click("#sso button");
        self.browser.click("input[name=login]");
        self.browser.keys(account);
        self.browser.click("button[type=submit]");
    }

    pub fn no_script_failed(&self) {
        let log = self.browser.log("browser");
        let faults: Vec<_> =
            log.iter().filter(|line| line["source"] != "network" && line["level"] == "SEVERE").collect();
        assert!(faults.is_empty(), "{faults:#?}");
    }
}

#[test]
fn a_user_signs_in_with_a_token_and_sees_its_own_jobs_and_tenant() {
    let Some(scene) = Scene::start() else { return };
    let browser = &scene.browser;
    let [ada, sam, bob] = [("ada", "vision"), ("sam", "vision"), ("bob", "speech")].map(|(name, tenant)| {
        scene.run(&format!("user add {name} --role member --tenant {tenant}"));
        scene.run(&format!("user token {name}"))
    });
    scene.run("tenant set vision --gpus 6 --gpu-hours 100 --guaranteed 2 --storage 4Mi");
    let data = scene.folder.path().join("data");
    fs::create_dir(&data).expect("a folder");
    fs::write(data.join("images"), vec![7; 1 << 20]).expect("written");
    scene.run(&format!("data put images {} --tenant vision", data.display()));
    let own = scene.submit(&ada, "resnet", "vision");
    scene.submit(&sam, "segment", "vision");
    scene.submit(&bob, "speech-model", "speech");

    browser.open(&format!("{}/my-jobs", scene.tls));
    scene.enter("wrong");
    scene.shows("#why", "not valid");
    browser.click("#remember");
    scene.enter(&ada);
    scene.shows("#me", "ada (member)");
    browser.until("her job runs", "document.querySelector('tbody .state.running')");
    scene.lacks("segment");
    looks_right(browser, "my-jobs");
    browser.click("nav a[href='/jobs']");
    scene.shows("main", "segment");
    scene.lacks("speech");

    browser.click("nav a[href='/tenants']");
    browser.until("both jobs count", "document.querySelector('[aria-label^=\"67 %\"]')");
    scene.lacks("speech");
    looks_right(browser, "tenants");
    browser.click("main a[href='/tenants/vision']");
    scene.shows(".tiles", "4 of 6GPUs in use");
    scene.shows(".tiles", "1 MiB of 4 MiB");
    looks_right(browser, "tenant");

    browser.open(&format!("{}/jobs/{own}", scene.tls));
    scene.shows("main", "Submitted byada");
    scene.shows("pre.logs", "started");
    assert!(scene.run("audit --user ada --action logs.read").contains(&own));
    // The open page follows a change of her role, and then the end of her token.
    browser.until("she may cancel", "document.querySelector('[data-act$=cancel]')");
    scene.run("user set ada --role viewer");
    scene.shows("#me", "ada (viewer)");
    scene.lacks("data-act");
    scene.run("user rm ada");
    scene.shows("h1", "Your session has ended");
    scene.shows("#why", "revoked");
    scene.lacks("resnet");
    assert_eq!(scene.stored(), "");
    looks_right(browser, "session-ended");

    browser.open(&format!("{}/#token={}", scene.plain, scene.run("user token bob --ttl 1h")));
    scene.shows("#me", "bob");
    browser.click("#signout");
    scene.shows("h1", "You have signed out");
    assert_eq!(scene.stored(), "");
    // Whether the token expires before or after the page has used it, the page ends up saying so.
    scene.enter(&scene.run("user token bob --ttl 2s"));
    scene.shows("#why", "expired");
    scene.no_script_failed();
}

#[test]
fn a_user_signs_in_with_single_sign_on() {
    let Some(mut provider) = Provider::start() else { return };
    let Some(scene) = Scene::start() else { return };
    let browser = &scene.browser;
    provider.allow_redirect(&format!("{}/", scene.tls));
    let issuer = provider.issuer();
    scene.run(&format!("sso set --issuer {issuer} --client-id {CLIENT_ID} --group vision=member:vision"));

    for origin in [&scene.plain, &scene.tls] {
        scene.single_sign_on(&format!("{origin}/tenants"), "ada");
        scene.shows("#me", "sso:ada");
        scene.shows("main[data-view=Tenants] tbody", "vision");
        assert_eq!(browser.run("return location.href"), format!("{origin}/tenants"));
        assert_eq!(scene.stored(), "starling-refresh starling-token");
        // A token that the peer no longer accepts is replaced without a visit to the provider.
        browser.run("sessionStorage.setItem('starling-token', 'spent')");
        browser.open(&format!("{origin}/my-jobs"));
        scene.shows("main", "You have not submitted any jobs");
        browser.click("#signout");
        scene.shows("h1", "You have signed out");
    }
    assert!(scene.run("audit --action sso.sign_in").contains("sso:ada"));

    browser.open(&scene.plain);
    browser.until("the offer", "document.querySelector('#sso')?.hidden === false");
    looks_right(browser, "sign-in");
    // The mesh gives eve no role, and the provider does not know mallory.
    for (account, why) in [("eve", "group"), ("mallory", "access_denied")] {
        scene.single_sign_on(&scene.plain, account);
        scene.shows("h1", "Single sign-on failed");
        scene.shows("#why", why);
    }
    browser.open(&format!("{}/?code=other&state=other", scene.plain));
    scene.shows("#why", "not started in this tab");
    assert_eq!(scene.stored(), "");
    scene.no_script_failed();
}
