//! The part of OpenPMIx's server ABI that Ares uses. The layouts are the same from version 3 on.

use std::ffi::{CString, c_char, c_int, c_void};

use libloading::os::unix::{Library, RTLD_GLOBAL, RTLD_NOW};

/// Overrides the library's name or path.
pub const LIBRARY_VARIABLE: &str = "ARES_PMIX_LIBRARY";

pub type Status = c_int;
pub const SUCCESS: Status = 0;
pub const ERR_NOT_SUPPORTED: Status = -47;
/// Success, without a call of the completion callback.
pub const OPERATION_SUCCEEDED: Status = -157;
pub const RANK_WILDCARD: u32 = u32::MAX - 1;

/// The argument of a callback.
pub type Context = *mut c_void;
pub type OnDone = Option<unsafe extern "C" fn(Status, Context)>;
pub type OnData = unsafe extern "C" fn(Status, *const u8, usize, Context, unsafe extern "C" fn(Context), Context);
pub type OnLookup = unsafe extern "C" fn(Status, *const u8, usize, Context);

/// `pmix_proc_t`.
#[repr(C)]
pub struct Proc {
    pub namespace: [u8; 256],
    pub rank: u32,
}

impl Proc {
    pub fn new(namespace: &str, rank: u32) -> Self {
        Self { namespace: padded(namespace), rank }
    }
}

fn padded<const N: usize>(text: &str) -> [u8; N] {
    let mut bytes = [0; N];
    let length = text.len().min(N - 1);
    bytes[..length].copy_from_slice(&text.as_bytes()[..length]);
    bytes
}

/// `pmix_info_t`. What it points to is leaked: a process registers one step, and the library may keep the pointers.
#[repr(C)]
pub struct Info {
    key: [u8; 512],
    flags: u32,
    value: Value,
}

#[repr(C)]
struct Value {
    data_type: u16,
    data: Data,
}

#[repr(C)]
union Data {
    uint16: u16,
    uint32: u32,
    string: *const c_char,
    array: *const DataArray,
    largest_member: [usize; 3],
}

#[repr(C)]
struct DataArray {
    data_type: u16,
    size: usize,
    items: *const Info,
}

impl Info {
    const STRING: u16 = 3;
    const UINT16: u16 = 13;
    const UINT32: u16 = 14;
    const INFO: u16 = 24;
    const DATA_ARRAY: u16 = 39;
    const PROC_RANK: u16 = 40;

    fn new(key: &str, data_type: u16, data: Data) -> Self {
        Self { key: padded(key), flags: 0, value: Value { data_type, data } }
    }

    pub fn string(key: &str, text: &str) -> Self {
        Self::new(key, Self::STRING, Data { string: CString::new(text).unwrap_or_default().into_raw() })
    }

    pub fn uint16(key: &str, uint16: u16) -> Self {
        Self::new(key, Self::UINT16, Data { uint16 })
    }

    pub fn uint32(key: &str, uint32: u32) -> Self {
        Self::new(key, Self::UINT32, Data { uint32 })
    }

    pub fn rank(key: &str, rank: u32) -> Self {
        Self::new(key, Self::PROC_RANK, Data { uint32: rank })
    }

    pub fn array(key: &str, items: Vec<Self>) -> Self {
        let array = DataArray { data_type: Self::INFO, size: items.len(), items: items.leak().as_mut_ptr() };
        Self::new(key, Self::DATA_ARRAY, Data { array: Box::into_raw(Box::new(array)) })
    }
}

/// `pmix_server_module_t`: the library's calls to its host.
#[repr(C)]
pub struct Module {
    pub connected: extern "C" fn(&Proc, Context, OnDone, Context) -> Status,
    pub finalized: extern "C" fn(&Proc, Context, OnDone, Context) -> Status,
    pub abort: extern "C" fn(&Proc, Context, c_int, *const c_char, *const Proc, usize, OnDone, Context) -> Status,
    pub fence:
        unsafe extern "C" fn(*const Proc, usize, *const Info, usize, *const u8, usize, OnData, Context) -> Status,
    pub direct_modex: unsafe extern "C" fn(&Proc, *const Info, usize, OnData, Context) -> Status,
    /// Null pointers for the remaining calls, with room for those of later versions.
    pub unsupported: [usize; 64],
}

/// The functions `PMIx_server_*`. Those that take an [`OnDone`] block if it is `None`.
pub struct Api {
    pub init: unsafe extern "C" fn(&Module, *mut Info, usize) -> Status,
    pub register_nspace: unsafe extern "C" fn(*const u8, c_int, *mut Info, usize, OnDone, Context) -> Status,
    pub register_client: unsafe extern "C" fn(&Proc, u32, u32, Context, OnDone, Context) -> Status,
    pub setup_fork: unsafe extern "C" fn(&Proc, &mut *const *const c_char) -> Status,
    pub dmodex_request: unsafe extern "C" fn(&Proc, OnLookup, Context) -> Status,
    _library: Library,
}

impl Api {
    pub fn load() -> Result<Self, libloading::Error> {
        let name = std::env::var_os(LIBRARY_VARIABLE).unwrap_or_else(|| "libpmix.so.2".into());
        // SAFETY: the types are those of pmix_server.h, and the library lives as long as the pointers.
        unsafe {
            // Its plugins resolve their symbols against it.
            let library = Library::open(Some(name), RTLD_NOW | RTLD_GLOBAL)?;
            Ok(Self {
                init: *library.get(b"PMIx_server_init")?,
                register_nspace: *library.get(b"PMIx_server_register_nspace")?,
                register_client: *library.get(b"PMIx_server_register_client")?,
                setup_fork: *library.get(b"PMIx_server_setup_fork")?,
                dmodex_request: *library.get(b"PMIx_server_dmodex_request")?,
                _library: library,
            })
        }
    }
}
