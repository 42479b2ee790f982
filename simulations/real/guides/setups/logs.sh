# shellcheck shell=bash
peer berlin
project
save chat.yaml <<'END'
name: chat
run: echo listening; exec python -m http.server $PORT
service: {ready: /, replicas: 1}
END
quietly starling service apply chat.yaml
quietly starling run --name train -- python train.py
#: before starling service logs chat --tail
eventually listening starling service logs chat
