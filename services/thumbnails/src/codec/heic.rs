//! HEIC through the system's libheif, which is loaded at first use. libheif and its HEVC codecs have copyleft licences, so they
//! are not linked in. Our own parser reads the container first, and libheif sees only files that are within the limits.
#![allow(unsafe_code)] // bindings to C; each block has its reason

mod hevc;

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::null_mut;
use std::sync::LazyLock;

use super::CodecError;
use super::heif::File;
use crate::picture::{Picture, Samples};

const NAME: &str = "HEIC";
const NO_DECODER: CodecError = CodecError::Unavailable(
    "reading HEIC requires libheif 1.13 or later with an HEVC decoder: install libheif1 and, where it exists, \
     libheif-plugin-libde265 (Debian, Ubuntu), then restart the service",
);
const NO_ENCODER: CodecError = CodecError::Unavailable(
    "writing HEIC requires libheif 1.13 or later with an HEVC encoder: install libheif1 and, where it exists, \
     libheif-plugin-x265 (Debian, Ubuntu), then restart the service",
);

const COMPRESSION_HEVC: c_int = 1;
const COLORSPACE_RGB: c_int = 1;
const CHROMA_RGB: c_int = 10;
const CHROMA_RGBA: c_int = 11;
const CHANNEL_INTERLEAVED: c_int = 10;

static API: LazyLock<Option<Api>> = LazyLock::new(|| {
    let api = Api::load()
        .inspect_err(|error| tracing::warn!(error = %base::log::chain(error), "failed to load libheif; HEIC is unavailable"))
        .ok()?;
    // SAFETY: null selects the default parameters. A plugin that fails to load shows later as a missing codec.
    let _plugins = unsafe { (api.heif_init)(null_mut()) };
    Some(api)
});

type Pointer = *mut c_void;

/// `struct heif_error`.
#[repr(C)]
#[must_use]
struct Status {
    code: c_int,
    subcode: c_int,
    message: *const c_char,
}

impl Status {
    fn check(self) -> Result<(), String> {
        match self.code {
            0 => Ok(()),
            // SAFETY: libheif always sets the message, which is valid until the next call on the same object.
            _ => Err(unsafe { CStr::from_ptr(self.message) }.to_string_lossy().into_owned()),
        }
    }
}

/// The first fields of `struct heif_decoding_options`, which libheif allocates.
#[repr(C)]
struct DecodingOptions {
    version: u8,
    ignore_transformations: u8,
    progress: [Pointer; 4],
    convert_hdr_to_8bit: u8,
}

/// `struct heif_writer`.
#[repr(C)]
struct Writer {
    version: c_int,
    write: unsafe extern "C" fn(Pointer, *const u8, usize, *mut Vec<u8>) -> Status,
}

macro_rules! api {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        struct Api {
            $($name: unsafe extern "C" fn($($argument),*) $(-> $result)?,)*
            _library: libloading::Library,
        }

        impl Api {
            fn load() -> Result<Api, libloading::Error> {
                // SAFETY: the signatures are those of ABI version 1, and the library lives as long as the function pointers.
                unsafe {
                    let library = libloading::Library::new("libheif.so.1")?;
                    Ok(Api { $($name: *library.get(stringify!($name))?,)* _library: library })
                }
            }
        }
    };
}

api! {
    heif_init(Pointer) -> Status;
    heif_have_decoder_for_format(c_int) -> c_int;
    heif_have_encoder_for_format(c_int) -> c_int;
    heif_context_alloc() -> Pointer;
    heif_context_free(Pointer);
    heif_context_set_max_decoding_threads(Pointer, c_int);
    heif_context_read_from_memory_without_copy(Pointer, *const u8, usize, Pointer) -> Status;
    heif_context_get_primary_image_handle(Pointer, *mut Pointer) -> Status;
    heif_context_get_encoder_for_format(Pointer, c_int, *mut Pointer) -> Status;
    heif_context_encode_image(Pointer, Pointer, Pointer, Pointer, *mut Pointer) -> Status;
    heif_context_write(Pointer, *const Writer, *mut Vec<u8>) -> Status;
    heif_image_handle_get_thumbnail(Pointer, u32, *mut Pointer) -> Status;
    heif_image_handle_release(Pointer);
    heif_decoding_options_alloc() -> Pointer;
    heif_decoding_options_free(Pointer);
    heif_decode_image(Pointer, *mut Pointer, c_int, c_int, Pointer) -> Status;
    heif_image_create(c_int, c_int, c_int, c_int, *mut Pointer) -> Status;
    heif_image_add_plane(Pointer, c_int, c_int, c_int, c_int) -> Status;
    heif_image_get_width(Pointer, c_int) -> c_int;
    heif_image_get_height(Pointer, c_int) -> c_int;
    heif_image_get_plane(Pointer, c_int, *mut c_int) -> *mut u8;
    heif_image_release(Pointer);
    heif_encoder_set_lossy_quality(Pointer, c_int) -> Status;
    heif_encoder_set_parameter_string(Pointer, *const c_char, *const c_char) -> Status;
    heif_encoder_release(Pointer);
}

/// A libheif object and the function that frees it.
struct Owned(Pointer, unsafe extern "C" fn(Pointer));

impl Owned {
    /// Takes the object that `create` returns through its output parameter.
    fn new(free: unsafe extern "C" fn(Pointer), create: impl FnOnce(*mut Pointer) -> Status) -> Result<Owned, String> {
        let mut pointer = null_mut();
        create(&raw mut pointer).check()?;
        Ok(Owned(pointer, free))
    }
}

impl Drop for Owned {
    fn drop(&mut self) {
        // SAFETY: libheif created the object, and it is freed once.
        unsafe { (self.1)(self.0) }
    }
}

/// Decodes the image that `file` describes, without rotating it.
pub fn decode(bytes: &[u8], file: &File<'_>) -> Result<Picture, CodecError> {
    if !file.alpha.iter().chain([&file.color]).all(hevc::is_within_declared_size) {
        return Err(CodecError::decode(
            NAME,
            "the bitstream is corrupt, or larger than the header declares",
        ));
    }
    // SAFETY: the function takes a number.
    let api = API
        .as_ref()
        .filter(|api| unsafe { (api.heif_have_decoder_for_format)(COMPRESSION_HEVC) } != 0);
    // Older versions of libheif always crop and rotate the alpha channel, so they must do the same to the colours.
    let transforms = file.alpha.is_some();
    let decoded = api
        .ok_or(NO_DECODER)?
        .decode(bytes, file, transforms)
        .map_err(|reason| CodecError::decode(NAME, reason))?;
    let inverse = match file.orientation {
        _ if !transforms => 1,
        6 => 8,
        8 => 6,
        own_inverse => own_inverse,
    };
    Ok(file.finish(file.crop(decoded.oriented(inverse))?))
}

/// Encodes an sRGB image.
pub fn encode(picture: &Picture, quality: u8) -> Result<Vec<u8>, CodecError> {
    // SAFETY: the function takes a number.
    let api = API
        .as_ref()
        .filter(|api| unsafe { (api.heif_have_encoder_for_format)(COMPRESSION_HEVC) } != 0);
    api.ok_or(NO_ENCODER)?
        .encode(picture, quality)
        .map_err(|reason| CodecError::encode(NAME, reason))
}

fn chroma(samples: Samples) -> c_int {
    if samples == Samples::Rgb { CHROMA_RGB } else { CHROMA_RGBA }
}

impl Api {
    fn decode(&self, bytes: &[u8], file: &File<'_>, transforms: bool) -> Result<Picture, String> {
        let samples = if file.alpha.is_some() { Samples::Rgba } else { Samples::Rgb };
        // SAFETY: every object is used only after the call that created it succeeded, and is dropped before the context.
        // `bytes` outlives the context. The options are at least version 2, which has all fields of `DecodingOptions`.
        unsafe {
            let context = Owned((self.heif_context_alloc)(), self.heif_context_free);
            (self.heif_context_set_max_decoding_threads)(context.0, 0);
            (self.heif_context_read_from_memory_without_copy)(context.0, bytes.as_ptr(), bytes.len(), null_mut()).check()?;
            let release = self.heif_image_handle_release;
            let mut handle = Owned::new(release, |out| (self.heif_context_get_primary_image_handle)(context.0, out))?;
            if let Some(item) = file.thumbnail {
                handle = Owned::new(release, |out| (self.heif_image_handle_get_thumbnail)(handle.0, item, out))?;
            }
            let options = Owned((self.heif_decoding_options_alloc)(), self.heif_decoding_options_free);
            let fields = options.0.cast::<DecodingOptions>();
            (*fields).ignore_transformations = u8::from(!transforms);
            (*fields).convert_hdr_to_8bit = 1;
            let mut image = Owned::new(self.heif_image_release, |out| {
                (self.heif_decode_image)(handle.0, out, COLORSPACE_RGB, chroma(samples), options.0)
            })?;
            let rows = self.rows(&mut image, samples)?;
            let width = rows.first().map_or(0, |row| row.len() / samples.bytes());
            Picture::new(width as u32, rows.len() as u32, samples, rows.concat()).ok_or_else(|| "the image is empty".into())
        }
    }

    fn encode(&self, picture: &Picture, quality: u8) -> Result<Vec<u8>, String> {
        let (width, height) = (picture.width() as c_int, picture.height() as c_int);
        let mut file = Vec::new();
        // SAFETY: every object is used only after the call that created it succeeded, and is dropped before the context.
        // `file` outlives the call that writes to it.
        unsafe {
            let context = Owned((self.heif_context_alloc)(), self.heif_context_free);
            let encoder = Owned::new(self.heif_encoder_release, |out| {
                (self.heif_context_get_encoder_for_format)(context.0, COMPRESSION_HEVC, out)
            })?;
            (self.heif_encoder_set_lossy_quality)(encoder.0, quality.into()).check()?;
            let _only_x265_has_it = (self.heif_encoder_set_parameter_string)(encoder.0, c"preset".as_ptr(), c"fast".as_ptr());
            let mut image = Owned::new(self.heif_image_release, |out| {
                (self.heif_image_create)(width, height, COLORSPACE_RGB, chroma(picture.samples()), out)
            })?;
            (self.heif_image_add_plane)(image.0, CHANNEL_INTERLEAVED, width, height, 8).check()?;
            for (to, from) in self.rows(&mut image, picture.samples())?.into_iter().zip(picture.rows()) {
                to.copy_from_slice(from);
            }
            (self.heif_context_encode_image)(context.0, image.0, encoder.0, null_mut(), null_mut()).check()?;
            (self.heif_context_write)(
                context.0,
                &Writer {
                    version: 1,
                    write: append,
                },
                &raw mut file,
            )
            .check()?;
        }
        Ok(file)
    }

    /// The rows of the interleaved plane. `image` must be a `heif_image`.
    unsafe fn rows<'a>(&self, image: &'a mut Owned, samples: Samples) -> Result<Vec<&'a mut [u8]>, String> {
        // SAFETY: the plane has `height` rows that are `stride` bytes apart, so the slices are valid and do not overlap.
        unsafe {
            let mut stride = 0;
            let start = (self.heif_image_get_plane)(image.0, CHANNEL_INTERLEAVED, &raw mut stride);
            let width = (self.heif_image_get_width)(image.0, CHANNEL_INTERLEAVED);
            let height = (self.heif_image_get_height)(image.0, CHANNEL_INTERLEAVED);
            let [width, height, stride] = [width, height, stride].map(|number| number.max(0) as usize);
            let len = width * samples.bytes();
            if start.is_null() || stride < len {
                return Err("libheif returned no RGB plane".into());
            }
            Ok((0..height)
                .map(|y| std::slice::from_raw_parts_mut(start.add(y * stride), len))
                .collect())
        }
    }
}

unsafe extern "C" fn append(_context: Pointer, data: *const u8, len: usize, file: *mut Vec<u8>) -> Status {
    // SAFETY: libheif passes `len` readable bytes, and the pointer that `encode` gave it.
    unsafe { (*file).extend_from_slice(std::slice::from_raw_parts(data, len)) };
    Status {
        code: 0,
        subcode: 0,
        message: c"".as_ptr(),
    }
}
