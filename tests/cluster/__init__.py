"""Three nodes behind HAProxy under kills, freezes and partitions, with a bucket and with etcd."""
