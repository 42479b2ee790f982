# shellcheck shell=bash
object_storage backups
peer berlin
project
quietly starling run --name train --wait -- python train.py
quietly starling data put corpus .
quietly starling run --name waiting --hold -- true
echo hf_0123456789 | quietly starling secret set HF_TOKEN
quietly starling user add ada --tenant default
#: before starling mesh restore
stop berlin
unset STARLING_STATE
peer oslo
#: replace ID => waiting
#: after starling job release ID
quietly starling wait waiting
quietly starling get train ../restored
prints HF_TOKEN starling secret list
