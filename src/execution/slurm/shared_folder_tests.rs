//! Tests that the peer replaces nothing in the shared folder that a guard has written or still needs.

use super::*;
use crate::guard_binary;

fn guess() -> Ended {
    ended(Outcome::Stopped("a guess".into()))
}

#[test]
fn a_result_that_appears_after_the_last_look_beats_the_guess() {
    let desk = Desk::new();
    desk.submitted(1);
    let (dir, result) = (desk.keeper.dir(key(1)), ended(Outcome::Exited(3)));
    assert!(dir.take_token().expect("takes"));
    dir.write_ended(&result).expect("writes");
    desk.keeper.guess_end(key(1), guess());
    desk.list(&[job(1, NativeState::Failed)]);
    assert_eq!(desk.ended(), Some(Outcome::Exited(3)));
    assert_eq!(dir.ended().expect("reads"), Some(result));
}

#[test]
fn a_gang_whose_ranks_all_succeeded_needs_no_result_of_its_launcher() {
    let desk = Desk::new();
    for node in desk.gang(1, None) {
        node.write_ended(&ended(Outcome::Exited(0))).expect("writes");
    }
    desk.list(&[job(1, NativeState::Failed)]);
    assert_eq!(desk.ended(), Some(Outcome::Exited(0)));
}

#[test]
fn a_lost_node_decides_for_its_gang_and_the_other_results_stay() {
    let desk = Desk::new();
    let (survivors, result) =
        ([desk.gang(1, None).remove(0), desk.keeper.dir(key(1))], ended(Outcome::Exited(1)));
    survivors.iter().for_each(|dir| dir.write_ended(&result).expect("writes"));
    desk.keeper.guess_end(key(1), guess());
    assert_eq!(desk.ended(), Some(guess().outcome));
    assert!(survivors.iter().all(|dir| dir.ended().expect("reads").as_ref() == Some(&result)));
    assert_eq!(desk.again().ended(), Some(guess().outcome));
}

#[test]
fn a_guard_that_fails_after_it_took_the_token_is_quoted() {
    let desk = Desk::new();
    let dir = desk.running(1);
    fs::write(dir.file("slurm.out"), "starling guard: Input/output error\n").expect("writes");
    desk.list(&[job(1, NativeState::Failed)]);
    assert!(matches!(desk.ended(), Some(Outcome::Stopped(why)) if why.ends_with("Input/output error")));
}

#[test]
fn an_upgrade_keeps_only_the_binaries_that_attempts_need() {
    let desk = Desk::new();
    let config = desk.keeper.config.clone();
    let install = |text: &str| {
        let binary = config.shared.join("installed");
        fs::write(&binary, text).expect("writes");
        guard_binary::place(&binary, &config.bin_folder()).expect("places");
        config.guard_path()
    };
    let needed = install("needed");
    desk.submitted(1);
    let (unused, new) = (install("never used"), install("new"));
    assert_eq!(install("new"), new, "the same bytes are not copied again");
    let _restarted = desk.again();
    let left = [needed, unused, new].map(|copy| fs::read_to_string(copy).ok());
    assert_eq!(left, [Some("needed".into()), None, Some("new".into())]);
}
