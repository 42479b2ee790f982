//! Every released sentence reads back as its cause.

use std::collections::BTreeSet;

use super::*;
use crate::Outcome;

#[test]
fn codes_are_distinct_and_read_back() {
    let codes: BTreeSet<_> = Cause::ALL.iter().map(|cause| cause.code()).collect();
    assert_eq!(codes.len(), Cause::ALL.len());
    for cause in Cause::ALL {
        assert_eq!(Cause::from_code(cause.code()), Some(*cause));
    }
}

#[test]
fn no_row_of_the_table_hides_another() {
    for (cause, read) in sentences::round_trips() {
        assert_eq!(read, Some(cause));
    }
}

#[test]
fn released_sentences_read_back_as_their_causes() {
    for line in include_str!("released-sentences.tsv").lines() {
        let [field, code, text] = line.split('\t').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let cause = match field {
            "stopped" => Cause::of_outcome(&Outcome::Stopped(text.into())),
            "not-started" => Cause::of_outcome(&Outcome::NotStarted(text.into())),
            "refused" => Cause::of_outcome(&Outcome::Refused(text.into())),
            "held" => Some(Cause::of_hold(text)),
            "reason" => Cause::of_reason(text),
            "note" => Cause::of_note(text),
            _ => panic!("{line}"),
        };
        assert_eq!(cause.map(Cause::code), Some(code), "{text}");
    }
}

#[test]
fn a_users_text_cannot_change_the_cause() {
    let text = Cause::ProgramMissing.sentence("the volume x (/x) is not available on n1");
    assert_eq!(Cause::of_start(&format!("node n1: rank 0: {text}")), Some(Cause::ProgramMissing));
}

#[test]
fn only_a_clear_answer_blames_the_image_or_the_registry() {
    for (error, cause) in [
        (
            "Error response from daemon: manifest for a:9 not found: manifest unknown",
            Some(Cause::ImageMissing),
        ),
        (
            "failed to resolve reference \"r.example/a:9\": r.example/a:9: not found",
            Some(Cause::ImageMissing),
        ),
        (
            "Get \"https://r.example/v2/\": dial tcp 127.0.0.1:443: connect: connection refused",
            Some(Cause::RegistryDown),
        ),
        ("toomanyrequests: You have reached your pull rate limit", Some(Cause::RegistryDown)),
        ("Get \"https://localhost/v2/\": dial tcp [::1]:443: connect: connection refused", None),
        ("dial tcp: lookup r.exmaple: no such host", None),
        ("pull access denied for a, repository does not exist or may require 'docker login'", None),
    ] {
        assert_eq!(failed_pull("a:9", error).and_then(|why| Cause::of_start(&why)), cause, "{error}");
    }
}
