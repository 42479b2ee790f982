//! Ordinary training scripts: paths.
