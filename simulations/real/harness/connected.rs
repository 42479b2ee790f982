//! A job reaches another through `connect`. Every backend's tests use it. The jobs need busybox.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::{Value, json};

use crate::resuming::said;
use crate::{LONG, Out, cli, ended, in_state, submit};

/// Followed by a file of [`server`], this prints that file.
pub const FETCH: &str = "busybox wget -q -Y off -O - http://$SERVER";

/// A script that serves the files `cluster` and `large`, and its port. A job file must state the port, so it is a free
/// one that neither the kernel nor a guard hands out.
pub fn server() -> (String, u16) {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let next = |_| (2_000 + (std::process::id() * 16 + TRIED.fetch_add(1, Ordering::Relaxed)) % 8_000) as u16;
    let port = (0..1_000)
        .map(next)
        .find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
        .expect("a free port");
    (
        format!(
            "echo $STARLING_CLUSTER >cluster; busybox seq 500000 >large; exec busybox httpd -f -p 127.0.0.1:{port}"
        ),
        port,
    )
}

/// Two running jobs.
pub struct Connected<'a> {
    state: &'a Path,
    pub server: String,
    pub client: String,
}

impl<'a> Connected<'a> {
    /// Gives the specs their commands. Every rank of the client connects once, and the server starts only afterwards.
    pub fn check(state: &'a Path, mut server: Value, mut client: Value) -> Self {
        let (script, port) = self::server();
        (server["run"], server["hold"]) = (json!(script), json!(true));
        let server = submit(state, &server.to_string());
        client["connect"] = json!({ "SERVER": format!("{server}:{port}") });
        client["run"] = json!(format!(
            r#"[ "$({FETCH}/large | busybox md5sum)" = "$(busybox seq 500000 | busybox md5sum)" ] || exit 1
            echo rank $STARLING_RANK has it all; exec sleep 600"#
        ));
        let this = Self { state, server, client: submit(state, &client.to_string()) };
        said(state, &this.client, "is waiting to run");
        cli(state, &["job", &this.server, "release"]).ok();
        for rank in 0..client["nodes"].as_u64().unwrap_or(1) {
            said(state, &this.client, &format!("rank {rank} has it all"));
        }
        in_state(state, &this.client, &["running"]);
        this
    }

    /// Runs a script in the client.
    pub fn exec(&self, script: &str) -> Out {
        cli(self.state, &["exec", &self.client, "--", "sh", "-c", script])
    }

    /// Has the client ask where the server runs.
    pub fn ask(&self) -> Out {
        self.exec(&format!("{FETCH}/cluster"))
    }

    /// For a client that shares this test's loopback address.
    pub fn admits_no_other_process(&self) {
        let answer =
            TcpStream::connect(self.exec("echo $SERVER").ok().out.trim()).and_then(|mut stranger| {
                stranger.set_read_timeout(Some(LONG))?;
                stranger.write_all(b"GET /cluster HTTP/1.0\r\n\r\n")?;
                stranger.read(&mut [0])
            });
        assert!(answer.is_err(), "{answer:?}");
        said(self.state, &self.client, "SERVER refuses a connection");
    }

    /// Once the server has ended, a connection fails instead of waiting.
    pub fn finish(self) {
        cli(self.state, &["cancel", &self.server]).ok();
        ended(self.state, &self.server);
        assert_eq!(self.ask().code, 1);
        said(self.state, &self.client, "has ended (cancelled)");
        cli(self.state, &["cancel", &self.client]).ok();
        ended(self.state, &self.client);
    }
}
