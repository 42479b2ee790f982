//! Tests that the answer to an array's cancel is final.

use super::*;

/// The cancel arrives after ever more of the messages that create, place and start the elements.
#[test]
fn no_element_starts_after_the_cancel_was_answered() {
    let text = b"{run: x, array: 150%150, resources: {gpus: 1, cpus: 0.1, memory: 1G}}";
    let spec = starling_model::spec_input::parse_spec(text).expect("a spec").spec;
    for (round, delivered) in [0, 10, 30, 100, 300, 700, 1_000, 1_500, 2_500, 100_000].into_iter().enumerate()
    {
        let mut mesh = Mesh::new(&[("a", 8), ("b", 8), ("c", 8)]);
        mesh.exit = Span::ZERO;
        let submit = ClientRequest::Submit { spec: Box::new(spec.clone()), key: None };
        mesh.input(&name("a"), Input::Client { token: 1_000, request: submit });
        let submitted = deliver_until_reply(&mut mesh, 1_000);
        let ClientResponse::Submitted { job, .. } = submitted else { panic!("{submitted:?}") };
        for _ in 0..delivered {
            deliver_one(&mut mesh);
        }
        let request = ClientRequest::Cancel { job, by: "me".into() };
        mesh.input(&name(["a", "b", "c"][round % 3]), Input::Client { token: 1_001, request });
        let answer = deliver_until_reply(&mut mesh, 1_001);
        assert!(matches!(answer, ClientResponse::Cancelled { .. }), "{answer:?}");
        let started = mesh.gpus.len();
        mesh.run(Span::secs(30));
        assert_eq!(mesh.gpus.len(), started, "cancelled after {delivered} messages");
        assert_eq!(mesh.get("a", job).state, JobState::Cancelled, "cancelled after {delivered} messages");
    }
}

/// Returns false if no message was under way.
fn deliver_one(mesh: &mut Mesh) -> bool {
    let Some((from, to, message)) = mesh.lines.pop_front() else { return false };
    mesh.input(&to, Input::Message { from, message });
    true
}

/// Unlike `Mesh::ask`, this returns at the moment of the answer, with other messages still under way.
fn deliver_until_reply(mesh: &mut Mesh, token: u64) -> ClientResponse {
    let give_up = mesh.now + Span::secs(30);
    loop {
        if let Some(answer) = mesh.replies.remove(&token) {
            return answer;
        }
        if !deliver_one(mesh) {
            assert!(mesh.now < give_up, "no answer");
            mesh.now = mesh.now + Span::millis(10);
            for peer in ["a", "b", "c"] {
                mesh.input(&name(peer), Input::Tick);
            }
        }
    }
}
