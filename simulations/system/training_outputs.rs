//! Ordinary training scripts: outputs.
