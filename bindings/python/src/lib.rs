//! The native part of `ferrite_client`.
//!
//! Each method returns an `operation::Operation`, which does nothing until Python awaits it or blocks on it. The package's Python
//! part adds the idiomatic API and its types. Completions reach an event loop through a socket that it watches (`hub::Hub`), so
//! no library thread ever needs the GIL.

mod hub;
mod objects;
mod operation;
mod values;

use pyo3::prelude::*;

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<hub::Hub>()?;
    module.add_class::<operation::Operation>()?;
    module.add_class::<operation::Started>()?;
    module.add_class::<objects::Raw>()?;
    module.add_class::<objects::Txns>()?;
    module.add_class::<objects::Txn>()?;
    module.add_class::<objects::Snapshot>()?;
    module.add_class::<objects::Scan>()?;
    module.add_class::<objects::Watch>()?;
    module.add_class::<objects::Lease>()?;
    module.add_function(wrap_pyfunction!(objects::prefix_end, module)?)?;
    module.add_function(wrap_pyfunction!(objects::connect_raw, module)?)?;
    module.add_function(wrap_pyfunction!(objects::open_database, module)?)?;
    Ok(())
}
