"""Video streams, in which an unchanged frame reuses the features of an earlier key frame."""
