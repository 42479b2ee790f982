//! Gives each parser of `parsers.rs` valid inputs and seeded mutations of them, so that every run tries the same bytes.

mod parsers;

use std::path::Path;

use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use ring::signature::{Ed25519KeyPair, KeyPair};
use starling_base::{Epoch, JobId, PeerName, Rng};
use starling_model::QueueReport;
use starling_peering::gossip::envelope::{Envelope, KeyWrite, NodeDelta};
use starling_peering::gossip::facet::Facet;
use starling_peering::tokens::Token;
use starling_protocol::api::Flash;
use starling_protocol::codec::{self, Kind};
use starling_protocol::message::Message;

const MUTATIONS: usize = 2_000;

fn file(path: &str) -> Vec<u8> {
    std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap_or_else(|e| panic!("{path}: {e}"))
}

fn frames() -> Vec<Vec<u8>> {
    let objects = String::from_utf8(file("src/decisions/protocol/objects.golden")).expect("text");
    let objects = objects.lines().map(|line| Message::Object(serde_json::from_str(line).expect("a message")));
    let job = JobId([9; 20]);
    let plain = [Message::Locate { job }, Message::Withdraw { job, epoch: Epoch(1) }];
    let messages = objects.chain(plain).map(|message| (Kind::Core, codec::encode(&vec![message])));
    let flash =
        Flash::Capacity { cluster: PeerName::new("a").expect("a name"), queue: QueueReport::default() };
    let all = messages.chain([(Kind::Flash, codec::encode(&flash))]);
    all.map(|(kind, payload)| codec::frame(kind, &payload.expect("encodes")).expect("fits")).collect()
}

fn envelopes() -> Vec<Vec<u8>> {
    let id = chitchat::ChitchatId::new("peer".to_owned(), 1, ([240, 0, 0, 1], 7).into());
    let writes = vec![KeyWrite { key: "queue".into(), value: "{}".into(), version: 4, status: 0 }];
    let delta = vec![NodeDelta { id, gc: 0, from: 3, writes, bare_version: false }];
    let all =
        [Envelope::Syn("mesh".into(), vec![]), Envelope::SynAck(vec![], delta.clone()), Envelope::Ack(delta)];
    all.iter().map(Envelope::write).collect()
}

fn facets() -> Vec<Vec<u8>> {
    let all = [
        Facet::Queue(Default::default()),
        Facet::Health(Default::default()),
        Facet::Alerts(Default::default()),
    ];
    let pairs = all.iter().flat_map(|facet| facet.write().expect("a valid facet"));
    pairs.map(|(key, value)| format!("{key}\n{value}").into_bytes()).collect()
}

fn bearer_tokens() -> Vec<Vec<u8>> {
    let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("a key");
    let text = |bytes: &[u8]| BASE64URL_NOPAD.encode(bytes);
    let key = serde_json::json!({"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": text(pair.public_key().as_ref())});
    let signed =
        [text(br#"{"alg":"EdDSA","kid":"k"}"#), text(br#"{"sub":"ada","groups":["vision"]}"#)].join(".");
    let signature = text(pair.sign(signed.as_bytes()).as_ref());
    vec![format!("{key}\n{signed}.{signature}").into_bytes(), format!("stu_{}", "a2".repeat(26)).into_bytes()]
}

/// Inputs that a parser must accept.
fn valid(parser: &str) -> Vec<Vec<u8>> {
    match parser {
        "frame" => frames(),
        "envelope" => envelopes(),
        "facet" => facets(),
        "token" => {
            vec![Token { id: [1; 8], secret: [2; 16], ca_fingerprint: [3; 32] }.to_text().into_bytes()]
        }
        "bearer" => bearer_tokens(),
        "manifest" => {
            let mut hex = file("src/storage/data/tests/manifest-1.hex");
            hex.retain(u8::is_ascii_hexdigit);
            vec![HEXLOWER.decode(&hex).expect("hex")]
        }
        "job" => ["gang", "placed", "retry", "torchrun", "train", "bring/indexed-job", "bring/skypilot"]
            .iter()
            .map(|name| file(&format!("docs/examples/{name}.yaml")))
            .chain([file("docs/examples/bring/train.sbatch")])
            .collect(),
        "config" => {
            let every_key = starling_model::config::Config::default().to_toml();
            vec![file("deploy/kubernetes/starling.toml"), every_key.into_bytes()]
        }
        other => panic!("the parser {other} has no valid inputs"),
    }
}

fn mutate(bytes: &mut Vec<u8>, rng: &mut Rng) {
    const EDGES: &[&[u8]] =
        &[b"\0", b"\xff\xff\xff\xff", b"-1", b"18446744073709551616", b"../", b"\n", "é".as_bytes()];
    let at = rng.below(bytes.len() as u64 + 1) as usize;
    let end = (at + rng.below(9) as usize).min(bytes.len());
    let replacement = match rng.below(4) {
        0 => Vec::new(),
        1 => bytes[at..end].repeat(2),
        2 => bytes[at..end].iter().map(|_| rng.below(256) as u8).collect(),
        _ => rng.pick(EDGES).expect("not empty").to_vec(),
    };
    bytes.splice(at..end, replacement);
}

#[test]
fn parsers_accept_valid_inputs_and_survive_mutations() {
    for (name, parser) in parsers::ALL {
        let valid = valid(name);
        for (number, input) in valid.iter().enumerate() {
            assert!(parser(input), "{name} refuses its valid input {number}");
            // `deploy/test fuzz` starts from the same inputs.
            if let Some(corpus) = std::env::var_os("STARLING_WRITE_CORPUS") {
                let folder = Path::new(&corpus).join(name);
                std::fs::create_dir_all(&folder).expect("a folder");
                std::fs::write(folder.join(format!("valid-{number}")), input).expect("writes");
            }
        }
        let (mut rng, mut refused) = (Rng::new(1), 0);
        for _ in 0..MUTATIONS {
            let mut input = rng.pick(&valid).expect("not empty").clone();
            (0..=rng.below(3)).for_each(|_| mutate(&mut input, &mut rng));
            let accepted = std::panic::catch_unwind(|| parser(&input));
            refused +=
                usize::from(!accepted.unwrap_or_else(|_| panic!("{name}: {}", HEXLOWER.encode(&input))));
        }
        assert!(refused > 0, "{name} accepts everything");
    }
}
