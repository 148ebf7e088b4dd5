//! Selects a store by the words of a command.

/// Evaluates an expression with the store that the words name. It is a macro because each store has its own type.
macro_rules! with_store {
    ($node:expr, $words:expr, |$store:ident| $work:expr) => {
        match *$words {
            ["sqlite"] => {
                let $store = distribute_entities::SqliteStore::open("entities.db").await?;
                $work
            }
            ["served", server] => {
                let $store = distribute_entities::RemoteStore::new($node, &server.parse()?);
                $work
            }
            ["postgres", url] => {
                let $store = distribute_entities::PostgresStore::connect(url).await?;
                $work
            }
            ["own"] => {
                let $store = crate::own_store::FileStore::default();
                $work
            }
            ["complete"] => {
                let $store = crate::own_store::complete::CompleteStore::default();
                $work
            }
            #[cfg(feature = "replicated")]
            ["replicated"] => {
                let $store = crate::replicated::store().await;
                $work
            }
            _ => panic!("unknown store {:?}", $words),
        }
    };
}

pub(crate) use with_store;
