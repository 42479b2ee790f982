# Reads `cargo metadata` and prints what a change touches (see quick.sh). $files are the changed files, and $readers are
# Rust files that read a changed document or manifest. Their own tests run, but not those of their dependents.

def lines: split("\n") | map(select(. != ""));
def folder: sub("/[^/]*$"; "");

.workspace_root as $root
| [.packages[] | {name, folder: (.manifest_path | folder), needs: [.dependencies[].name], targets}] as $packages

# The root package's test targets have folders of their own, except for one single file.
| [$packages[] | select(.folder == $root) | .targets[] | select(.kind == ["test"])
    | {target: .name, folder: (.src_path | folder)} | select(.target != "supervision")] as $suites

# What one file belongs to: a test target, a package, every package, or nothing.
| def owners:
    ($root + "/" + .) as $path
    | if test("^(Cargo\\.(toml|lock)|clippy\\.toml)$") then $packages[] | {package: .name, everything: true}
      elif . == "simulations/real/supervision.rs" then {target: "supervision"}
      elif startswith("simulations/real/harness/bench/") then empty
      elif startswith("simulations/real/harness/") then $suites[] | select(.folder | startswith($root + "/simulations/real/"))
      elif test("^(src|simulations)/") then
          [($suites[], ($packages[] | {package: .name, folder})) | select(.folder as $f | $path | startswith($f + "/"))]
          | max_by(.folder | length)
      else empty end;

# Adds the packages that depend on these, directly or not.
def with_dependents:
    . as $names
    | ($names + [$packages[] | select(any(.needs[]; IN($names[]))) | .name] | unique) as $more
    | if $more == $names then $names else $more | with_dependents end;

[$files | lines[] | owners] as $changed
| [$readers | lines[] | owners] as $reading
| ([$changed[].package // empty] | unique | with_dependents + [$reading[].package // empty] | unique) as $affected
| ([$changed[] | select(.everything | not) | .package // empty] | unique[] | "edited \(.)"),
  ($packages[] | select(.name | IN($affected[])) | "affected \(.name)", "folder \(.folder)"),
  ([($changed[], $reading[]).target // empty] | unique[] | "target \(.)")
