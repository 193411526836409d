# Training in four pods:
#   kubectl create secret generic pycoll --from-literal=key=$(openssl rand -hex 16)
#   kubectl apply -f examples/launch/kubernetes.yaml
# Needs the JobSet controller, which gives pods names that lead to them. Each pod is told its number by Kubernetes, and is one rank.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: digits
spec:
  network:
    enableDNSHostnames: true
    subdomain: digits
  failurePolicy:
    maxRestarts: 3
  replicatedJobs:
    - name: ranks
      replicas: 1
      template:
        spec:
          completionMode: Indexed
          parallelism: 4
          completions: 4
          backoffLimit: 0
          template:
            spec:
              restartPolicy: Never
              containers:
                - name: rank
                  image: pycoll:latest # an image with pycoll and the program
                  command: ["python", "examples/train_digits.py"]
                  env:
                    - name: WORLD_SIZE # as many as there are completions
                      value: "4"
                    - name: MASTER_ADDR # the first pod: JobSet, job, job's number, pod's number, subdomain
                      value: digits-ranks-0-0.digits
                    - name: PYCOLL_SECRET
                      valueFrom:
                        secretKeyRef: {name: pycoll, key: key}
                  resources:
                    limits:
                      cpu: "4"
                      memory: 4Gi
