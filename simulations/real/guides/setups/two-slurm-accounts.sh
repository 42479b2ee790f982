# shellcheck shell=bash disable=SC2016  # each site's shell expands them
# shellcheck source=simulations/real/guides/two_sites/sites.sh
. /checkout/simulations/real/guides/two_sites/sites.sh
python3 -c 'import ensurepip' || needs python3-venv
both fill

# pip is real, but this wheel only calls the binary under test. The stage `release` installs the real wheel.
mkdir /tmp/wheel && cd /tmp/wheel || exit
save starling_mesh-0.data/scripts/starling $'#!/bin/sh\nexec /usr/local/bin/starling "$@"\n'
chmod +x starling_mesh-0.data/scripts/starling
save starling_mesh-0.dist-info/METADATA $'Metadata-Version: 2.1\nName: starling-mesh\nVersion: 0\n'
save starling_mesh-0.dist-info/WHEEL $'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n'
save starling_mesh-0.dist-info/RECORD ''
python3 -m zipfile --create /tmp/starling_mesh-0-py3-none-any.whl ./*
both 'mkdir ~/wheels && cp /tmp/*.whl ~/wheels'
project
save train.sbatch $'#!/bin/sh\n#SBATCH --time=5\npython3 train.py\n'
cd || exit
export PATH=${PATH#/usr/local/bin:}
#: through python3 -m venv => both
#: after --name north
echo $! >/run/peers/north.pid
eventually 'is up' cat ~/starling.log
#: after starling peer token
starling peer token >/run/token 2>/dev/null
#: replace TOKEN => $(cat /run/token)
# The sites share a network, so south needs other ports.
#: replace name south => name south --listen 10.0.0.2:7430 --api off
#: through udp = false => south
#: before starling cluster list
for name in north south; do eventually "^$name .*alive.*0/4 H100" starling cluster list; done
#: before starling why train
both 'eventually "starling-.*PENDING" squeue --format "%j %T"'
for name in north south; do eventually "$name.*waits in Slurm" starling why train; done
#: before starling wait train
south make_room
#: after starling wait train
eventually '^0$' sh -c 'squeue --format %j | grep -c starling-'
#: covered --name week => simulations/real/slurm/keep_queuing.rs six_allocations_at_two_busy_sites_give_the_result_of_one_run
#: check the inputs are ready
# shellcheck source=simulations/real/guides/two_sites/same_as_sbatch.sh
. /checkout/simulations/real/guides/two_sites/same_as_sbatch.sh
#: check scripts under plain sbatch
submit_all plain sbatch
expect_results plain
#: check scripts with all peers up
submit_all direct starling slurm sbatch
expect_results direct
#: check scripts through the shims
PATH=~/shims:$PATH submit_all shimmed sbatch
expect_results shimmed
#: check the peer is killed for three minutes
lose_the_peer
#: check the peer returns
regain_the_peer
#: slurm
#: long
