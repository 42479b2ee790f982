# A Kubernetes Job with one pod, 8 GPUs of one model, a deadline and two retries.
apiVersion: batch/v1
kind: Job
metadata:
  name: finetune
  labels: {team: nlp}
spec:
  backoffLimit: 2
  activeDeadlineSeconds: 86400
  ttlSecondsAfterFinished: 3600
  template:
    spec:
      restartPolicy: Never
      nodeSelector:
        nvidia.com/gpu.product: NVIDIA-A100-SXM4-80GB
      tolerations: [{key: nvidia.com/gpu, operator: Exists}]
      containers:
        - name: train
          image: registry.example.com/nlp/finetune:1.4
          command: [python, train.py]
          args: ["--epochs=$(EPOCHS)", --resume]
          workingDir: /workspace
          env:
            - {name: EPOCHS, value: "3"}
          resources:
            limits: {nvidia.com/gpu: 8, memory: 512Gi}
            requests: {cpu: "32", memory: 512Gi}
          volumeMounts: [{name: shm, mountPath: /dev/shm}]
      volumes:
        - name: shm
          emptyDir: {medium: Memory}
