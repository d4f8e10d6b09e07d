"""What a node does with encoders across the cluster: loading, announcing, selecting, invalidating and retiring them."""
