# shellcheck shell=bash
mkdir project
cd project || exit
cp -r /checkout/src/interfaces/python/starling_mesh .
export PYTHONPATH=$PWD
#: inline starling up --name laptop --virtual-gpus H100:8 &
#: file import report => train.py
#: file Client().run( => ../job.py
#: before Client().run(
eventually alive starling cluster list
#: after Client().run(
python ../job.py
#: file Client().sweep( => ../sweep.py
#: after Client().sweep(
python ../sweep.py
