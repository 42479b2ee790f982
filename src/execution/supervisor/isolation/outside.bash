#!/bin/bash
# Stands in for srun and sbatch in a job with stable paths. Slurm starts their tasks outside the job's mount namespace,
# so they get the host's paths. The file "paths" holds pairs of lines: a stable path, and the host's path for it.
starling_bin=${0%/*} starling_folder=$PWD
PATH=${PATH//"$starling_bin:"/}
while IFS= read -r starling_from && IFS= read -r starling_to; do
    # A host path can itself contain the stable one, so only the start of a path is replaced.
    translate() {
        local text=" $1" sign
        for sign in ' ' = : '"' "'"; do
            text=${text//"$sign$starling_from"/"$sign$starling_to"}
        done
        starling_text=${text:1}
    }
    for starling_name in $(compgen -e) starling_folder; do
        [[ ${!starling_name} == *"$starling_from"* ]] || continue
        translate "${!starling_name}"
        printf -v "$starling_name" %s "$starling_text"
    done
    for starling_word; do
        translate "$starling_word"
        set -- "${@:2}" "$starling_text"
    done
done <"$starling_bin/paths"
echo "starling: warning: the tasks of ${0##*/} see the job's folders at paths that change with each attempt" >&2
cd "$starling_folder" && exec "${0##*/}" "$@"
