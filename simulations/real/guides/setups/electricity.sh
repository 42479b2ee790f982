# shellcheck shell=bash
#: file tariff_per_kwh => /etc/starling/berlin.toml
#: after tariff_per_kwh
peer berlin
eventually kWh starling cluster show berlin
# Only its syntax is checked, because a cap needs root and an NVIDIA GPU.
#: file [[energy.power_caps]] => caps.toml
#: after [[energy.power_caps]]
quietly starling config check caps.toml
