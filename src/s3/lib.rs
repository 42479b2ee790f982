//! Moves trees of files to and from S3-compatible object storage.
