# shellcheck shell=bash
mesh berlin oslo paris
quietly starling run --name train --cluster paris -- sleep 600
eventually running starling jobs
quietly starling run --name queued --hold -- true
stop paris KILL
#: before starling incident list
eventually paris starling incident list
#: after starling peer token --no-admit
chmod -R u+w /var/lib/paris
mv /var/lib/paris /var/lib/lost-disk
peer paris
eventually '^paris .*alive.*H100' starling cluster list
#: before starling mesh recover$
quietly starling run --name stranded --cluster berlin -- sleep 600
stop oslo KILL
stop paris KILL
eventually '^oslo .*(suspect|lost)' starling cluster list
eventually '^paris .*(suspect|lost)' starling cluster list
#: replace ID => stranded
#: after starling job release ID
eventually running starling job show stranded
#: long
