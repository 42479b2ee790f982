//! Installs the Helm chart as the guide says, as the administrator of the cluster and as that of one namespace.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use super::cluster::{MANIFESTS, kubectl};
use super::ground::{GUARD_IMAGE, Ground, SHELL_IMAGE};
use super::harness::{cli, command_of, get, starling_exe, submit, succeeded, try_submit, until};
use super::sites::run;

fn output(command: &mut Command) -> Result<String, String> {
    let done = command.output().expect("it starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if done.status.success() { Ok(text(&done.stdout)) } else { Err(text(&done.stdout) + &text(&done.stderr)) }
}

pub fn helm(line: &str) -> Result<String, String> {
    let chart = format!("{MANIFESTS}/../helm");
    output(Command::new("helm").args(line.split(' ').map(|word| if word == "CHART" { &chart } else { word })))
}

fn install(namespace: &str, flags: &str) {
    let images = format!("image={GUARD_IMAGE},jobImage={SHELL_IMAGE}");
    helm(&format!("upgrade --install starling CHART -n {namespace} --set {images} --wait {flags}"))
        .unwrap_or_else(|why| panic!("{why}\n{:?}", kubectl(&["-n", namespace, "logs", "starling-0"])));
}

/// Stands in for a storage class. Unlike a `hostPath`, a local volume is given to the pod's `fsGroup`.
async fn volume(ground: &Ground, namespace: &str) -> PathBuf {
    let state = ground.folder(namespace);
    let any = json!([{ "matchExpressions": [{ "key": "kubernetes.io/os", "operator": "Exists" }] }]);
    let volume = json!({ "metadata": { "name": namespace }, "spec": {
        "capacity": { "storage": "100Gi" }, "accessModes": ["ReadWriteOnce", "ReadWriteMany"], "local": { "path": state },
        "claimRef": { "namespace": namespace, "name": "state-starling-0" },
        "nodeAffinity": { "required": { "nodeSelectorTerms": any } } } });
    ground.call("POST", "/api/v1/persistentvolumes", Some(&volume)).await.expect("a volume");
    state
}

fn offers(state: &Path, free: u32, total: u32) {
    until(&format!("{free} of {total} GPUs are free"), || {
        let seen = &get(state, "/v1/clusters")?["clusters"][0];
        let gpus = &seen["gpus"]["H100"];
        let agrees = seen["closed"].is_null() && gpus["free"] == free && gpus["total"] == total;
        if agrees { Ok(()) } else { Err(seen.to_string()) }
    });
}

pub fn the_services_suit_each_kind_of_load_balancer() {
    let balanced = "service.type=LoadBalancer";
    let listen = "config.ingress.listen";
    for (values, expected) in [
        ("service.type=NodePort,config.advertise=a", "external 7421 TCP peers 7420 UDP 7420 TCP"),
        (&format!("{balanced},config.advertise=a"), "external 7421 TCP 7420 UDP 7420 TCP"),
        (&format!("{balanced},service.loadBalancerClass=a/b"), "external 7421 TCP 7420 UDP 7420 TCP"),
        (
            &format!("{balanced},config.advertise=a,service.splitProtocols=true"),
            "external 7421 TCP 7420 TCP udp 7420 UDP",
        ),
        ("joinSecret=a,config.name=a,config.network.udp=false", "external 7421 TCP"),
        (&format!("{listen}=0.0.0.0"), "external 7421 TCP 7430 TCP"),
        (&format!("{listen}=[::]:8443"), "external 7421 TCP 8443 TCP"),
        (&format!("{listen}=127.0.0.1:8443"), "external 7421 TCP"),
        (&format!("{listen}=0.0.0.0,config.services.allow_public=true"), "external 7421 TCP"),
    ] {
        let text =
            helm(&format!("template s CHART -s templates/peer.yaml --set image=x,{values}")).expect(values);
        let fields = ["  name: s-", "    port: ", "    protocol: "];
        let found = text.lines().filter_map(|line| fields.iter().find_map(|field| line.strip_prefix(field)));
        assert_eq!(Vec::from_iter(found).join(" "), expected, "{values}");
    }
}

pub fn three_commands_lead_from_an_image_to_a_users_first_job() {
    let (runtime, ground) = Ground::with_runtime();
    let state = runtime.block_on(volume(&ground, "first"));
    for (flags, words) in
        [("", "--set image="), (" --set imgae=x", "imgae"), (" --set image=x,joinSecret=y", "config.name")]
    {
        assert!(
            helm(&format!("template starling CHART{flags}")).is_err_and(|why| why.contains(words)),
            "{flags}"
        );
    }
    let (home, project) = (ground.folder("home"), ground.folder("project"));
    fs::write(project.join("train.sh"), "echo trained | tee result").expect("a script");
    let user = |line: &str| {
        let mut shell = command_of(Path::new("sh"));
        shell.args(["-ec", &format!("starling() {{ \"$0\" \"$@\"; }}; {line}"), starling_exe()]);
        shell.env("no_proxy", "10.77.0.1,10.78.0.0/16");
        output(shell.current_dir(&project).env("HOME", &home).env("XDG_CONFIG_HOME", &home))
    };

    install("first", "--create-namespace --set service.type=NodePort,storage.shared=true");
    // Without kube-proxy, the test goes where the Service would send it.
    let endpoint = "jsonpath={.items[0].endpoints[0].addresses[0]}:{.items[0].ports[0].port}";
    let service = "kubernetes.io/service-name=starling-external";
    let address = kubectl(&["-n", "first", "get", "endpointslices", "-l", service, "-o", endpoint])
        .expect("an address");
    let anonymous = user(&format!("starling --peer {address} --ca {}/identity/ca.pem jobs", state.display()));
    assert!(anonymous.as_ref().is_err_and(|why| why.contains("token")), "{anonymous:?}");
    let invite = "kubectl -n first exec starling-0 -- starling user invite ada";
    let login = format!("starling login {address} --token -");
    let said = user(&format!("{invite} --tenant default | {login}")).expect("a login");
    assert!(said.contains("logged in as ada (member of default)"), "{said}");
    let said = user("starling run --name first --gpus 1 --workdir . --follow -- sh train.sh").expect("a job");
    assert!(said.contains("trained"), "{said}");

    let said = user("starling data put words . --copies 1; starling run --data words --follow -- env");
    assert!(said.as_ref().is_ok_and(|said| said.contains("/starling-data/shared/0")), "{said:?}");
    assert!(user(&format!("{invite} --role admin")).is_err_and(|why| why.contains("other rights")));
    let wrong_root = user(&format!("{invite} | sed 's/#.*/#{}/' | {login}", "0".repeat(64)));
    assert!(wrong_root.as_ref().is_err_and(|why| why.contains("fingerprint")), "{wrong_root:?}");

    // A new setting replaces the pod, which used to open the keys to its group.
    install(
        "first",
        "--reuse-values --set config.region=moved,config.advertise=starling.first.svc.cluster.local:7420",
    );
    assert_eq!(get(&state, "/v1/clusters").expect("clusters")["clusters"][0]["region"], "moved");
    let key = fs::metadata(state.join("kubernetes/transfer-key.json")).expect("a key");
    assert_eq!(key.permissions().mode() & 0o077, 0);
    let log = kubectl(&["-n", "first", "logs", "starling-0"]).expect("a log");
    assert!(!log.contains("ca.key"), "{log}");

    runtime.block_on(volume(&ground, "second"));
    let token = cli(&state, &["token", "create", "--json"]).ok().json();
    let join = format!("{}@starling.first.svc.cluster.local:7420", token["token"].as_str().expect("a token"));
    run("create namespace second");
    run(&format!("-n second create secret generic join --from-literal=join={join}"));
    install(
        "second",
        "--set joinSecret=join,config.name=paris,config.advertise=starling.second.svc.cluster.local:7420",
    );
    succeeded(&state, &submit(&state, "placement: {clusters: [paris]}\nrun: 'true'"));
    helm("uninstall starling -n second --wait").expect("removed");
    helm("uninstall starling -n first --wait").expect("removed");
}

pub fn the_administrator_of_one_namespace_installs_a_peer_that_keeps_to_its_quota() {
    let (runtime, ground) = Ground::with_runtime();
    let state = runtime.block_on(volume(&ground, "lab"));
    run("create namespace lab");
    run("label namespace lab pod-security.kubernetes.io/enforce=restricted");
    run("-n lab create rolebinding ada --clusterrole=admin --user=ada");
    run("-n lab create quota gpus --hard=requests.nvidia.com/gpu=6,limits.cpu=4,limits.memory=16Gi");
    install("lab", "--kube-as-user ada --set rights=namespace");
    until("it says what it lacks", || {
        let said = cli(&state, &["doctor"]).out;
        if said.contains("declare them in [node_pools]") { Ok(()) } else { Err(said) }
    });
    until("a refusal says so too", || {
        let said = format!("{:?}", try_submit(&state, "run: 'true'", None).expect_err("it has no nodes"));
        if said.contains("[node_pools]") { Ok(()) } else { Err(said) }
    });

    let values = ground.folder("values").join("values.yaml");
    let pool = "{label: kubernetes.io/os=linux, count: 2, gpu: H100, gpus: 4, cpus: 2, memory: 4GiB}";
    fs::write(&values, format!("rights: namespace\nconfig: {{node_pools: {{all: {pool}}}}}"))
        .expect("values");
    install("lab", &format!("--kube-as-user ada -f {}", values.display()));
    offers(&state, 6, 8);
    let gang = "nodes: 2\nresources: {gpus: 2, gpu: H100, cpus: 0.1}\nrun: 'true'";
    succeeded(&state, &submit(&state, gang));

    install("lab", "--set rights=nodes");
    offers(&state, 6, 12);
    succeeded(&state, &submit(&state, gang));
    helm("uninstall starling -n lab --wait").expect("removed");
}
