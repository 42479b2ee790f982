//! Ordinary training scripts: commands.
