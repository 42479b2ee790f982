# An indexed Job with more completions than parallelism becomes an array. With parallelism: 100 it would be one job of 100 nodes.
apiVersion: batch/v1
kind: Job
metadata: {generateName: sweep-}
spec:
  completions: 100
  parallelism: 10
  completionMode: Indexed
  backoffLimit: 1
  template:
    spec:
      restartPolicy: Never
      containers:
        - name: one
          image: registry.example.com/nlp/sweep:2
          command: [sh, -c, "exec python sweep.py --seed $JOB_COMPLETION_INDEX"]
          resources:
            limits: {nvidia.com/gpu: "1", cpu: "4", memory: 16Gi}
