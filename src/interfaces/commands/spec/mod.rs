//! Turns a file or a command line into the job document that a peer accepts.
//!
//! `job_file.rs` and `run_document.rs` write the document. `upload.rs` then uploads the job's folder and names it
//! there. The other files convert other tools' formats, and warn of likely mistakes.

pub(crate) mod alternatives;
pub(crate) mod caller_environment;
pub(crate) mod draft;
pub(crate) mod job_file;
pub(crate) mod literal_variables;
pub(crate) mod mounts;
pub(crate) mod named_files;
pub(crate) mod run_document;
pub(crate) mod sbatch;
pub(crate) mod script_files;
pub(crate) mod shell_script;
pub(crate) mod slurm_site;
pub(crate) mod sweep_flag;
pub(crate) mod upload;
