# shellcheck shell=bash disable=SC2034  # the page uses FINGERPRINT
echo '10.0.0.1 gpus.partner.example.org' >>/etc/hosts
lender() { peer berlin --api-tls 10.0.0.1:7421 --advertise gpus.partner.example.org; }
lender
FINGERPRINT=$(starling trust show | grep -om1 '[0-9a-f:]\{64,\}')
#: file preemptible_tenants => /etc/starling/berlin.toml
#: after preemptible_tenants
lender
unset STARLING_STATE
#: replace FINGERPRINT => $FINGERPRINT
#: covered [node_pools.borrowed] => simulations/real/system/renting.rs a_borrowed_job_saves_when_the_lender_takes_its_gpus_back_and_finishes_at_home
#: covered --cluster partner => simulations/real/system/renting.rs a_borrowed_job_saves_when_the_lender_takes_its_gpus_back_and_finishes_at_home
