"""Tests the package against a real peer. It runs the binary that the package finds, such as STARLING_BIN."""

import contextlib
import io
import json
import os
import pickle
import subprocess
import sys
import tempfile
import threading
import unittest
import warnings
from pathlib import Path
from unittest import mock

import starling_mesh
from starling_mesh import Client, IncompleteResult, JobFailed, JobOwnerWarning, StarlingError, WaitTimeout
from starling_mesh._command import find_binary

IMPORTS = {"PYTHONPATH": Path(starling_mesh.__file__).parents[1], "PYTHONDONTWRITEBYTECODE": 1}


def start_peer(stack: contextlib.ExitStack, state: Path) -> None:
    up = [find_binary(), "up", "--name=solo", "--listen=127.0.0.1:0", "--api=off", f"--state={state}"]
    peer = stack.enter_context(subprocess.Popen(up, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True))
    stack.callback(peer.terminate)
    assert peer.stdout and any("is up" in line for line in peer.stdout), "the peer did not start"
    threading.Thread(target=peer.stdout.read, daemon=True).start()


class PackageTests(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        stack = contextlib.ExitStack()
        cls.addClassCleanup(stack.close)
        for name in ("STARLING_PEER", "STARLING_CONTEXT"):
            os.environ.pop(name, None)
        cls.root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        start_peer(stack, cls.root / "state")
        cls.mesh = Client(state=cls.root / "state", quiet=True)

    def setUp(self):
        os.chdir(tempfile.mkdtemp(dir=self.root))

    def fails(self, code, function, *arguments, kind=StarlingError, **keywords):
        with self.assertRaises(kind) as caught:
            function(*arguments, **keywords)
        self.assertEqual(caught.exception.code, code, caught.exception)
        self.assertTrue(caught.exception.hint)
        return caught.exception

    def test_a_crashed_job_resumes_from_its_commit(self):
        Path("train.py").write_text(
            "import os, pathlib, starling_mesh\n"
            "saved = pathlib.Path(os.environ['CHECKPOINT_PATH'], 'step')\n"
            "if not saved.exists():\n"
            "    saved.write_text('7')\n"
            "    starling_mesh.report(step=1, early=2)\n"
            "    raise SystemExit('committed ' + starling_mesh.commit(wait=True))\n"
            "starling_mesh.report(step=int(saved.read_text()), **{'val loss': 1e-7})\n"
            "pathlib.Path('model').write_text('trained')\n"
        )
        first = self.mesh.run([sys.executable, "train.py"], checkpoint="auto", env=IMPORTS, retries=0)
        self.assertEqual(self.fails("job_failed", first.wait, kind=JobFailed).document["id"], first.id)
        self.assertEqual(first.status().cause, "exit-code")
        self.assertIn("committed 1.1", list(first.logs()))
        second = first.resume([sys.executable, "-u", "train.py"], max_runtime="1h", env={"BATCH": 16})
        self.assertEqual(second.wait().state, "succeeded")
        self.assertEqual(second.metrics(), {"step": 7, "early": 2, "val_loss": 1e-7})
        self.assertEqual(second.history(), {"step": [1, 7], "early": [2, None], "val_loss": [None, 1e-7]})
        self.assertEqual((second.get("-out") / "model").read_text(), "trained")

    def test_logs_arrive_while_the_job_runs_and_leaving_them_does_not_stop_it(self):
        job = self.mesh.run(r"printf 'a\377\n'; exec sleep 600", name="long")
        self.addCleanup(job.cancel)
        with contextlib.closing(job.logs(follow=True)) as lines:
            self.assertEqual(next(lines), r"a\xff")
        self.fails("timeout", job.wait, 0, kind=WaitTimeout)
        self.mesh.job("long").cancel()
        self.fails("job_cancelled", job.wait, kind=JobFailed)
        self.assertEqual(job.wait(check=False).state, "cancelled")

    def test_a_file_brings_its_folder_and_a_missing_output_is_an_error(self):
        Path("code").mkdir()
        Path("code/input").write_text("text")
        Path("code/job.yaml").write_text("name: copy\nworkdir: code\nrun: cp input $TO\noutputs: [made, absent]\n")
        with contextlib.redirect_stderr(io.StringIO()) as notices:
            id = Client(state=self.root / "state").submit(Path("code/job.yaml"), env={"TO": "made"}).id
        self.assertIn("uploading", notices.getvalue())
        job = self.mesh.job(id)
        self.fails("incomplete_result", job.wait, kind=IncompleteResult)
        self.assertIn("absent", str(self.fails("incomplete_result", job.get, "out", kind=IncompleteResult)))
        self.assertEqual(Path("out/made").read_text(), "text")

    def test_a_submit_uploads_warns_and_refuses_as_the_command_line_does(self):
        Path("train.sh").write_text("touch model")
        with contextlib.redirect_stderr(io.StringIO()) as notices:
            job = Client(state=self.root / "state").run(f"sh {Path('train.sh').absolute()}\necho done")
        self.assertIn("set -e", notices.getvalue())
        job.wait()
        self.assertTrue((job.get() / "model").exists())
        self.assertIn("workdir", self.fails("usage", self.mesh.submit, {"run": "sh train.sh"}).hint)

    def test_each_trial_gets_its_own_values_unchanged(self):
        Path("trial.sh").write_text('printf "%s|" "$@" >arguments; echo "starling-metrics: $1"; [ "$1" != n=3 ]')
        command, awkward = ["sh", "trial.sh", "n={n}", "{a.b}", "", "{other}"], "it's $HOME *\n{n}"
        grid = self.mesh.sweep(command, {"n": range(2), "a.b": [awkward, ""]}, cpus="100m")
        rows = self.mesh.sweep(command, [{"n": 3, "a.b": 0}, {"a.b": 0, "n": 4}], cpus="100m", at_once=2)
        grid.wait()
        with mock.patch("starling_mesh._sweep.PAGE_JOBS", 3):
            folder, trials = grid.get(), grid.trials()
        for index, (n, text) in enumerate([(0, awkward), (0, ""), (1, awkward), (1, "")]):
            self.assertEqual((trials[index].parameters, trials[index].metrics), ({"n": n, "a.b": text}, {"n": n}))
            self.assertEqual((folder / f"{index}/arguments").read_text(), f"n={n}|{text}||{{other}}|")
        self.fails("job_failed", rows.wait)
        self.assertEqual([(t.state, t.metrics["n"]) for t in rows.trials()], [("failed", 3), ("succeeded", 4)])

    def test_the_largest_grid_is_one_job_that_its_key_finds_again(self):
        grid = {"a": range(100), "b": range(100)}
        first, again = (self.mesh.sweep(["echo", "{a}{b}"], grid, hold=True, key="grid") for _ in range(2))
        self.addCleanup(first.cancel)
        self.assertEqual(first.id, again.id)
        self.assertEqual([trial.state for trial in again.trials()], ["absent"] * 10_000)

    def test_a_diverged_trial_does_not_win(self):
        script = "echo starling-metrics: loss=0.1; echo starling-metrics: loss=$0"
        sweep = self.mesh.sweep(["sh", "-c", script, "{last}"], {"last": ["nan", "0.5"]})
        sweep.wait()
        with self.assertWarnsRegex(starling_mesh.TrialWarning, r"1 of 2 trials: 0 \(no finite loss"):
            self.assertEqual(sweep.best("loss").metrics, {"loss": 0.5})
        self.assertEqual(sweep.trials()[0].job.metrics(), {})
        self.fails("not_found", sweep.best, "accuracy")

    def test_a_sweep_is_found_by_its_name_and_its_trials_are_sorted(self):
        report = "echo starling-metrics: loss=$((10 - {size} - $SEED))"
        grid = {"size": [5, 1], "seed": range(2)}
        sweep = self.mesh.sweep(["sh", "-c", report], grid, name="found", env={"SEED": "{seed}"}, cpus="100m")
        self.assertEqual(sweep.wait().document["spec"]["run"], {"Argv": ["sh", "-c", report]})
        found = self.mesh.job("found")
        self.assertEqual(found.best("loss").parameters, {"size": "5", "seed": "1"})
        self.assertEqual(found.parameters[2], {"size": "1", "seed": "0"})
        ranked = self.mesh.jobs(array=sweep, sort="-loss", limit=3)
        self.assertEqual([job.listed.name for job in ranked], ["found-2", "found-3", "found-0"])
        with mock.patch("starling_mesh._client.PAGE_JOBS", 3):
            self.assertEqual(len(self.mesh.jobs(array=sweep, states=["succeeded", "failed"])), 4)
        self.assertEqual(self.mesh.jobs(name="found")[0].parameters, found.parameters)

    def test_sweeps_that_the_key_cannot_express_run_as_they_did(self):
        cases = {"code": (["sh", "-c", "{x}"], "x", "echo a; echo b"), "name": (["echo", "{x y}"], "x y", "a\nb")}
        for case, (command, name, value) in cases.items():
            sweep = self.mesh.sweep(command, {name: [value]}, key=case, cpus="100m")
            sweep.wait()
            self.assertEqual(list(sweep.trials()[0].job.logs()), ["a", "b"])
            self.assertEqual(self.mesh.job(sweep).parameters, [{name: value}])

    def test_a_key_finds_the_script_that_an_earlier_release_submitted(self):
        script = 'case $((STARLING_ARRAY_INDEX / 1 % 1)) in\n0) _0=7;;\nesac\nexec echo "$_0"'
        old = self.mesh.run(script, name="sweep", array="0-0", hold=True, key="old")
        self.addCleanup(old.cancel)
        self.assertEqual(self.mesh.sweep(["echo", "{n}"], {"n": [7]}, hold=True, key="old").id, old.id)

    def test_braces_in_an_option_stay_if_the_command_has_every_parameter(self):
        with self.assertWarnsRegex(UserWarning, "only in its command"):
            sweep = self.mesh.sweep(["sh", "-c", "echo {n} $FORMAT"], {"n": [1]}, env={"FORMAT": "{n}"}, cpus="100m")
        sweep.wait()
        self.assertEqual(list(self.mesh.job(sweep.trials()[0]).logs()), ["1 {n}"])

    def test_a_job_stands_for_its_id(self):
        first = self.mesh.run("echo made >file", output="file", cpus="100m")
        read = 'cat "$STARLING_DATA/file"'
        readers = [self.mesh.run(read, data=[first], after=first), self.mesh.submit({"run": read, "data": first})]
        readers.append(self.mesh.run(["cat", "in/file"], mount={"in": first}))
        for reader in readers:
            reader.wait()
            self.assertEqual(list(reader.logs()), ["made"])

    def test_a_sweep_is_repaired_and_its_best_trial_is_forked(self):
        script = 'echo $0 >>"$CHECKPOINT_PATH/steps"; cat "$CHECKPOINT_PATH/steps"; echo starling-metrics: loss=$0'
        command = ["sh", "-c", script + '; [ $0 != 1 ] || [ "$FIX" ]']
        sweep = self.mesh.sweep([*command, "{n}"], {"n": [1, 2]}, checkpoint="auto", cpus="100m")
        self.fails("job_failed", sweep.wait)
        repaired = sweep.rerun(failed=True, env={"FIX": 1})
        repaired.wait()
        best = repaired.best("loss")
        self.assertEqual((repaired.id, best.parameters), (sweep.id, {"n": 1}))
        for fork in (True, "1.1"):
            branch = best.job.resume([*command, "{n}7"], fork=fork)
            branch.wait()
            self.assertEqual(list(branch.logs())[-3:], ["1", "17", "starling-metrics: loss=17"])

    def test_mistaken_sweeps_are_refused(self):
        grids = [{}, {"n": []}, {"n": "ab"}, {"n": 1}, {"m": [1]}, {"n": range(10**12)}, {"n": ["x" * 40_000]}]
        for parameters in [*grids, [], [{}], [{"n": 1}, {"m": 1}]]:
            self.fails("usage", self.mesh.sweep, ["echo", "{n}"], parameters)
        self.fails("usage", self.mesh.sweep, "echo {n}", {"n": [1]})

    def test_errors_have_a_code_and_a_hint(self):
        self.fails("no_such_job", self.mesh.job, "a" * 32)
        self.fails("no_such_job", list, starling_mesh.Job(self.mesh._command, "a" * 32).logs())
        self.fails("unreachable", Client(peer="unix:" + os.path.abspath("nobody")).run, "true")
        self.fails("io", Client(binary="./absent").run, "true")
        self.fails("usage", self.mesh.run, "true", dry_run=True)
        self.assertIn("--gups", self.fails("usage", self.mesh.run, "true", gups=1).message)
        error = self.fails("invalid_spec", self.mesh.submit, {"name": "wrong", "run": "true", "nodes": -1})
        self.assertIn("nodes", str(error))
        self.assertEqual(str(pickle.loads(pickle.dumps(error))), str(error))

    def test_metrics_that_cannot_be_read_are_not_taken_for_none(self):
        job = {"id": "a", "state": "running", "done": False, "reason": ""}
        job["usage_error"] = {"code": "timeout", "message": "no answer", "hint": "wait"}
        job.update(array_of={"index": 0}, attempts=[{"cluster": "far", "started_at_ms": 1}])
        answer = json.dumps({**job, "jobs": [job], "unanswered": ["far"]})
        Path("starling").write_text(f"#!/bin/sh\necho '{answer}'")
        Path("starling").chmod(0o755)
        mesh = Client(binary="./starling")
        self.fails("timeout", mesh.job("a").metrics)
        self.assertEqual(mesh.sweep(["{n}"], {"n": [1]}).trials()[0].error.code, "timeout")
        self.fails("incomplete_result", mesh.sweep(["{n}"], {"n": [1, 2]}).trials)

    def test_a_name_means_an_own_job_or_comes_with_a_warning(self):
        with contextlib.ExitStack() as stack:
            start_peer(stack, state := self.root / "users")
            command = [find_binary(), f"--state={state}"]
            subprocess.check_output([*command, "user", "add", "bob", "--tenant=default"])
            token = subprocess.check_output([*command, "token", "add", "bob"], text=True, stderr=subprocess.PIPE)
            admin, bob = Client(state=state, quiet=True), Client(state=state, token=token.strip(), quiet=True)
            theirs = bob.run("true", name="train", hold=True)
            with self.assertWarnsRegex(JobOwnerWarning, "of bob") as caught:
                self.assertEqual(admin.job("train").id, theirs.id)
            self.assertEqual(caught.filename, __file__)
            with self.assertWarnsRegex(JobOwnerWarning, "of bob"):
                admin.run("true", name="train", after="train")
            with warnings.catch_warnings():
                warnings.simplefilter("error", JobOwnerWarning)
                self.assertEqual(bob.job("train").id, theirs.id)

    def test_a_colleagues_job_from_an_unsure_search_is_not_changed(self):
        notice = "train stands for somebody else's job: a of bob; one of yours may be at far, which did not answer"
        Path("starling").write_text(f"""#!/bin/sh\necho "starling: warning: {notice}" >&2; echo '{{"id": "a"}}'""")
        Path("starling").chmod(0o755)
        with self.assertWarns(JobOwnerWarning):
            job = Client(binary="./starling").job("train")
        self.fails("timeout", job.cancel)
        self.fails("timeout", job.resume)

    def test_outside_a_job_nothing_happens(self):
        with mock.patch.dict(os.environ, clear=True), contextlib.redirect_stdout(io.StringIO()) as printed:
            starling_mesh.report(loss=1)
            self.assertIsNone(starling_mesh.commit())
        self.assertEqual(printed.getvalue(), "")


if __name__ == "__main__":
    result = unittest.main(exit=False).result
    failed = len(result.failures) + len(result.errors)
    # The line that deploy/test counts.
    print(f"test result: {'FAILED' if failed else 'ok'}. {result.testsRun - failed} passed; {failed} failed; 0 ignored")
    sys.exit(bool(failed))
