//! A bandwidth quota from the configuration file, as `starling mesh transfers` shows it at any peer.

use serde_json::json;

use super::harness::{cli, get, submit, until};
use super::mesh::{Mesh, Plan};

#[test]
fn any_peer_shows_a_transfer_with_its_quota_and_names_silent_peers() {
    let alpha = Plan { tables: "[bandwidth.tenants]\nvision = \"1Mbit\"\n".into(), ..Plan::new("alpha") };
    let mut mesh = Mesh::start([alpha, Plan::new("beta"), Plan { witness: true, ..Plan::new("gamma") }]);
    assert_eq!(cli(mesh.state("gamma"), &["transfers"]).ok().out, "no transfers are running\n");
    submit(
        mesh.state("alpha"),
        "name: big\ntenant: vision\nplacement: {clusters: [alpha]}\noutputs: [out]\n\
         run: head -c 20M /dev/urandom >out\n",
    );
    let transfer = until("the outputs are held back", || {
        let list = cli(mesh.state("gamma"), &["transfers", "--json"]).ok().json();
        let transfer = list["transfers"][0].clone();
        let held = transfer["limited_by"] == "tenant_quota" && transfer["remaining_ms"].is_u64();
        if held { Ok(transfer) } else { Err(list.to_string()) }
    });
    let shown = ["what", "tenant", "class", "from", "to", "total_bytes"].map(|field| transfer[field].clone());
    assert_eq!(json!(shown), json!(["outputs of big", "vision", "result", ["alpha"], "beta", 20 << 20]));
    let table = cli(mesh.state("alpha"), &["transfers"]).ok().out;
    assert!(["outputs of big", "of 20 MiB", "KiB/s"].iter().all(|part| table.contains(part)), "{table}");

    mesh.peer_mut("beta").kill();
    let list = get(mesh.state("gamma"), "/v1/transfers").expect("answers");
    assert_eq!((&list["transfers"], &list["unanswered"]), (&json!([]), &json!(["beta"])));
}
