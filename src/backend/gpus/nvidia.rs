//! Lists NVIDIA GPUs and their MIG instances through NVML, which is loaded at run time.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use nvml_wrapper::enum_wrappers::device::{
    EccCounter, MemoryError, P2pCapabilitiesIndex, P2pStatus, TopologyLevel,
};
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::{Device as Handle, Nvml};
use starling_base::Bytes;
use starling_model::drivers::{Version, Versions};
use starling_model::gpu::Vendor;
use starling_model::topology::{FAR, NUMA, NVLINK, PCIE, Topology};

use super::meter::Reading;
use super::{Device, xid};

/// This folder exists while the driver is loaded.
const DRIVER: &str = "/proc/driver/nvidia";
/// A static binary cannot load libraries.
const STATIC: bool = cfg!(target_feature = "crt-static");

/// Loaded once: it takes a while, and stays valid.
pub(super) fn nvml() -> &'static Result<Nvml, String> {
    static NVML: OnceLock<Result<Nvml, String>> = OnceLock::new();
    NVML.get_or_init(|| Nvml::init().map_err(|e| e.to_string()))
}

pub(super) fn list() -> Result<Vec<Device>, String> {
    let nvml = match nvml() {
        Ok(nvml) => nvml,
        Err(_) if !Path::new(DRIVER).join("version").exists() => return Ok(Vec::new()),
        Err(_) if STATIC => return Ok(list_without_nvml(Path::new(DRIVER))),
        Err(why) => return Err(format!("NVIDIA's driver is loaded, but its library does not answer: {why}")),
    };
    let count = nvml.device_count().map_err(|e| format!("NVIDIA's library cannot count the GPUs: {e}"))?;
    let mut devices = Vec::new();
    for index in 0..count {
        match nvml.device_by_index(index).and_then(|handle| read_gpu(&handle, index)) {
            Ok(found) => devices.extend(found),
            // A device cgroup has given it to somebody else.
            Err(NvmlError::NoPermission) => {}
            Err(error) => devices
                .push(Device { fault: Some(error.to_string()), ..Device::numbered(Vendor::Nvidia, index) }),
        }
    }
    // CUDA numbers only the GPUs that it can use, so its numbers are NVML's only if that is all of them.
    if devices.len() != count as usize || devices.iter().any(|d| d.fault.is_some() || d.is_mig) {
        devices.iter_mut().for_each(select_by_uuid);
    }
    Ok(devices)
}

fn select_by_uuid(device: &mut Device) {
    if let Some(uuid) = &device.uuid {
        device.selector.clone_from(uuid);
    }
}

/// A query that this driver or device does not support is no fault.
fn optional<T>(answer: Result<T, NvmlError>) -> Result<Option<T>, NvmlError> {
    use NvmlError::{FailedToLoadSymbol, FunctionNotFound, NoPermission, NotSupported, VgpuEccNotSupported};
    match answer {
        Ok(value) => Ok(Some(value)),
        Err(NotSupported | FailedToLoadSymbol(_) | FunctionNotFound | NoPermission | VgpuEccNotSupported) => {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// The hardware fault of a GPU that still answers.
fn fault(handle: &Handle<'static>, index: u32) -> Result<Option<String>, NvmlError> {
    let errors = optional(handle.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile))?;
    let memory = errors.filter(|n| *n > 0).map(|_| "it has had uncorrected memory errors and needs a reset");
    Ok(xid::fault(handle, index).or(memory.map(str::to_owned)))
}

/// What a GPU does now. NVML has no figures for a MIG instance's use and power, so only its parent's faults are read.
/// An error may pass, as a timeout does.
pub(super) fn read(device: &Device) -> Result<Reading, String> {
    let Ok(nvml) = nvml() else { return Ok(Reading::default()) };
    let read = || -> Result<Reading, NvmlError> {
        let handle = nvml.device_by_index(device.index)?;
        let mut reading = Reading { fault: fault(&handle, device.index)?, ..Reading::default() };
        if !device.is_mig {
            reading.utilization = handle.utilization_rates().ok().map(|rates| f64::from(rates.gpu) / 100.0);
            reading.memory_bytes = handle.memory_info().ok().map(|memory| memory.used as f64);
            reading.watts = handle.power_usage().ok().map(|milliwatts| f64::from(milliwatts) / 1e3);
        }
        Ok(reading)
    };
    match read() {
        Err(error @ (NvmlError::GpuLost | NvmlError::ResetRequired)) => {
            Ok(Reading::faulty(error.to_string()))
        }
        Err(NvmlError::NoPermission) => Ok(Reading::default()),
        other => other.map_err(|error| error.to_string()),
    }
}

/// The GPU itself, or its instances if it is in MIG mode.
fn read_gpu(handle: &Handle<'static>, index: u32) -> Result<Vec<Device>, NvmlError> {
    let fault = fault(handle, index)?;
    let read = |handle: &Handle<'_>, is_mig: bool| -> Result<Device, NvmlError> {
        let memory = optional(handle.memory_info())?;
        Ok(Device {
            uuid: optional(handle.uuid())?,
            name: Some(handle.name()?),
            memory: Bytes(memory.as_ref().map_or(0, |m| m.total)),
            memory_used: Bytes(memory.as_ref().map_or(0, |m| m.used)),
            is_mig,
            fault: fault.clone(),
            ..Device::numbered(Vendor::Nvidia, index)
        })
    };
    if optional(handle.mig_mode())?.is_none_or(|mode| mode.current == 0) {
        return Ok(vec![read(handle, false)?]);
    }
    let mut instances = Vec::new();
    for slot in 0..optional(handle.mig_device_count())?.unwrap_or(0) {
        match handle.mig_device_by_index(slot) {
            Ok(instance) => instances.push(read(&instance, true)?),
            Err(NvmlError::NotFound | NvmlError::NoPermission) => {}
            Err(error) => return Err(error),
        }
    }
    if instances.is_empty() {
        let fault = Some("it is in MIG mode and has no instances".to_owned());
        instances.push(Device { fault, ..read(handle, false)? });
    }
    Ok(instances)
}

/// The driver's own files give names and UUIDs, but neither memory nor health. Their folders sort in PCI order.
fn list_without_nvml(driver: &Path) -> Vec<Device> {
    let entries = fs::read_dir(driver.join("gpus")).into_iter().flatten().flatten();
    let mut folders: Vec<_> = entries.map(|entry| entry.path()).collect();
    folders.sort();
    let read = |(index, folder): (u32, std::path::PathBuf)| {
        let text = fs::read_to_string(folder.join("information")).unwrap_or_default();
        let field = |key: &str| text.lines().find_map(|line| Some(line.strip_prefix(key)?.trim().to_owned()));
        let name = field("Model:").filter(|name| name != "Unknown");
        Device {
            fault: name.is_none().then(|| "the driver does not know its model".to_owned()),
            name,
            uuid: field("GPU UUID:").filter(|uuid| !uuid.contains('?')),
            ..Device::numbered(Vendor::Nvidia, index)
        }
    };
    (0..).zip(folders).map(read).collect()
}

pub(super) fn versions() -> Versions {
    let Ok(nvml) = nvml() else {
        let text = fs::read_to_string("/sys/module/nvidia/version").unwrap_or_default();
        return Versions { driver: Version::parse(&text), cuda: None };
    };
    let cuda = nvml.sys_cuda_driver_version().ok().and_then(|number| u32::try_from(number).ok());
    Versions {
        driver: nvml.sys_driver_version().ok().and_then(|text| Version::parse(&text)),
        cuda: cuda.map(Version::of_cuda),
    }
}

/// The mean use of the GPUs that report theirs, in thousandths.
pub fn use_milli() -> Option<u32> {
    let nvml = nvml().as_ref().ok()?;
    let percent = |i| Some(nvml.device_by_index(i).ok()?.utilization_rates().ok()?.gpu);
    let all: Vec<u32> = (0..nvml.device_count().ok()?).filter_map(percent).collect();
    (all.iter().sum::<u32>() * 10).checked_div(u32::try_from(all.len()).ok()?)
}

/// The distances between these GPUs, by their position in the list. What NVML does not know counts as far.
pub fn topology(gpus: &[u32]) -> Topology {
    let Ok(nvml) = nvml() else { return Topology::default() };
    let mut sets = Vec::new();
    for (a, first) in (0..).zip(gpus) {
        for (b, second) in (0..).zip(gpus).take_while(|(b, _)| *b < a) {
            let devices = (nvml.device_by_index(*first), nvml.device_by_index(*second));
            if let (Ok(first), Ok(second)) = devices {
                sets.push((distance(&first, second), vec![a, b]));
            }
        }
    }
    Topology::of_sets(gpus.len(), &sets)
}

fn distance(first: &Handle, second: Handle) -> u8 {
    if let Ok(P2pStatus::Ok) = first.p2p_status(&second, P2pCapabilitiesIndex::NvLink) {
        return NVLINK;
    }
    match first.topology_common_ancestor(second) {
        Ok(TopologyLevel::Internal | TopologyLevel::Single | TopologyLevel::Multiple) => PCIE,
        Ok(TopologyLevel::HostBridge | TopologyLevel::Node) => NUMA,
        Ok(TopologyLevel::System) | Err(_) => FAR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_static_binary_reads_the_drivers_files() {
        let driver = tempfile::tempdir().expect("a folder");
        for (bus, model, uuid) in
            [("0000:c1:00.0", "Unknown", "GPU-????"), ("0000:07:00.0", "NVIDIA L4", "GPU-12")]
        {
            let folder = driver.path().join("gpus").join(bus);
            fs::create_dir_all(&folder).expect("a folder");
            let text = format!("Model: \t\t {model}\nIRQ:   \t\t 11\nGPU UUID: \t {uuid}\n");
            fs::write(folder.join("information"), text).expect("written");
        }
        let found = list_without_nvml(driver.path());
        assert_eq!((found[0].name.as_deref(), found[0].identity()), (Some("NVIDIA L4"), Some("GPU-12")));
        assert!(found[0].fault.is_none() && found[1].fault.is_some() && found[1].uuid.is_none(), "{found:?}");
    }
}
