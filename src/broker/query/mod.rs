//! SQL queries: connects the query engine to a running broker, a stopped data root or a published location.

#[cfg(not(feature = "sql"))]
mod disabled;
#[cfg(feature = "sql")]
mod service;
#[cfg(feature = "sql")]
mod source;
#[cfg(feature = "sql")]
mod views;

#[cfg(not(feature = "sql"))]
pub(crate) use disabled::{
    PostgresServer, ViewService, broker_sql_service, local_sql_service, local_view_planner, start_views,
};
#[cfg(feature = "sql")]
pub(crate) use service::{broker_sql_service, local_sql_service};
#[cfg(feature = "sql")]
pub(crate) use streamcast_postgres::PostgresServer;
#[cfg(feature = "sql")]
pub(crate) use streamcast_views::ViewService;
#[cfg(feature = "sql")]
pub(crate) use views::{local_view_planner, start_views};
