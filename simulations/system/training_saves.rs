//! Ordinary training scripts: saves.
