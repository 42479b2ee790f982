# shellcheck shell=bash disable=SC2034,SC2218  # the page uses FINGERPRINT and the function
identity_provider
peer berlin --api-tls 10.0.0.1:7421 --advertise berlin.example.org
peer paris --api-tls 10.0.0.3:7421 --advertise paris.example.org
eventually issuer starling sso set --issuer "$ISSUER" --client-id starling --group vision=member:vision --group admins=admin
quietly starling user add bob --tenant speech
starling token add bob >token.txt 2>/dev/null
FINGERPRINT=$(starling trust show | grep -om1 '[0-9a-f:]\{64,\}')
unset STARLING_STATE
# The reader opens the link that `login` prints.
starling() {
    if [[ $1 != login || $* == *--token* ]]; then command starling "$@"; return; fi
    command starling "$@" 2>&1 | while IFS= read -r line; do
        echo "$line"
        if [[ $line =~ http[^\ ]*user_code=[^\ ]* ]]; then sign_in "${BASH_REMATCH[0]}" "$account"; fi
    done
    return "${PIPESTATUS[0]}"
}
account=ada
#: replace FINGERPRINT => $FINGERPRINT
#: before --admin
account=root
