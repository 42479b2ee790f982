#!/bin/sh
# An example of a pool's commands for Amazon EC2. It has not been run against EC2. See docs/how-to/on-demand.md.
#
#     ec2.sh start FLAG...
#     ec2.sh stop|list
#
# It needs the AWS CLI with credentials and a region. The flags go to `aws ec2 run-instances`. The image must have
# cloud-init, curl, the GPU driver, and the peer's version of `starling` in /usr/local/bin.
set -eu
action=$1
shift

# instances NAME STATES QUERY
instances() {
    aws ec2 describe-instances --filters "Name=tag:Name,Values=$1" "Name=instance-state-name,Values=$2" \
        --query "Reservations[].Instances[].$3" --output text
}

# What the machine runs at its first boot.
user_data() {
    printf '#!/bin/sh\nexport STARLING_AGENT_JOIN=%s\n' "'$STARLING_AGENT_JOIN'"
    printf 'systemd-run --unit starling-agent --setenv STARLING_AGENT_JOIN --property KillMode=mixed \\\n'
    printf '    /usr/local/bin/starling agent --state-dir /var/lib/starling-agent --name %s --leave-on-signal\n' "$STARLING_NODE"
    cat <<'END'
# EC2 announces the end of a spot machine two minutes ahead. Until then, this address answers with 404.
cat >/run/await-spot-notice <<'SCRIPT'
metadata=http://169.254.169.254/latest
while sleep 5; do
    token=$(curl -sf -X PUT -H 'X-aws-ec2-metadata-token-ttl-seconds: 60' "$metadata/api/token") || continue
    if curl -sf -H "X-aws-ec2-metadata-token: $token" "$metadata/meta-data/spot/instance-action"; then
        exec systemctl kill --kill-who main --signal TERM starling-agent
    fi
done
SCRIPT
systemd-run --unit starling-spot-notice /bin/sh /run/await-spot-notice
END
}

case $action in
start)
    # In a file, the join token stays out of the list of processes.
    file=$(mktemp)
    trap 'rm -f "$file"' EXIT
    user_data >"$file"
    aws ec2 run-instances --count 1 --client-token "$STARLING_NODE" --user-data "file://$file" \
        --tag-specifications "ResourceType=instance,Tags=[{Key=Name,Value=$STARLING_NODE}]" \
        --query 'Instances[].InstanceId' --output text "$@"
    ;;
stop)
    ids=$(instances "$STARLING_NODE" pending,running,stopping,stopped InstanceId)
    # shellcheck disable=SC2086  # each id is an argument
    [ -z "$ids" ] || aws ec2 terminate-instances --instance-ids $ids --output text
    ;;
# EC2 goes on listing a machine that is stopped or terminated, which Starling would take for a living one.
list) instances "$STARLING_POOL_PREFIX*" pending,running "Tags[?Key=='Name'].Value" ;;
*) echo "usage: $0 start FLAG... | stop | list" >&2 && exit 2 ;;
esac
