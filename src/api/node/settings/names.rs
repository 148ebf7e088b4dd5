//! The names of the settings. Users store them in node files, so none may change its meaning.

use std::fmt;

pub(super) const PREFIX: &str = "DISTRIBUTE_";

/// The variables that only the tool reads.
pub(super) const TOOL_VARIABLES: [&str; 5] =
    ["DISTRIBUTE_NAME", "DISTRIBUTE_NODE", "DISTRIBUTE_CERT", "DISTRIBUTE_KEY", "DISTRIBUTE_GUEST"];

/// Length from which an unknown name may have a secret attached to it.
const MAX_PRINTED_LEN: usize = 40;

macro_rules! settings {
    ($($variant:ident = $name:literal,)*) => {
        /// A variable, or a name in a node file.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Setting {
            $(#[doc = $name] $variant,)*
        }

        impl Setting {
            pub(super) const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns the name of the variable.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

settings! {
    NodeFile = "DISTRIBUTE_NODE_FILE",
    NodeName = "DISTRIBUTE_NODE_NAME",
    Cluster = "DISTRIBUTE_CLUSTER",
    Seeds = "DISTRIBUTE_SEEDS",
    Dns = "DISTRIBUTE_DNS",
    Srv = "DISTRIBUTE_SRV",
    BootstrapExpect = "DISTRIBUTE_BOOTSTRAP_EXPECT",
    Bind = "DISTRIBUTE_BIND",
    Advertise = "DISTRIBUTE_ADVERTISE",
    Role = "DISTRIBUTE_ROLE",
    Zone = "DISTRIBUTE_ZONE",
    Preset = "DISTRIBUTE_PRESET",
    Tunnels = "DISTRIBUTE_TUNNELS",
    ListenForTunnels = "DISTRIBUTE_LISTEN_FOR_TUNNELS",
    MemoryBudgetMib = "DISTRIBUTE_MEMORY_BUDGET_MIB",
    Management = "DISTRIBUTE_MANAGEMENT",
    Voters = "DISTRIBUTE_VOTERS",
    VotersVersion = "DISTRIBUTE_VOTERS_VERSION",
    VoteDir = "DISTRIBUTE_VOTE_DIR",
    Cookie = "DISTRIBUTE_COOKIE",
    CookieFile = "DISTRIBUTE_COOKIE_FILE",
    AllowPassphrase = "DISTRIBUTE_ALLOW_PASSPHRASE",
    Ca = "DISTRIBUTE_CA",
    CaBase64 = "DISTRIBUTE_CA_BASE64",
    NodeCert = "DISTRIBUTE_NODE_CERT",
    NodeCertBase64 = "DISTRIBUTE_NODE_CERT_BASE64",
    NodeKey = "DISTRIBUTE_NODE_KEY",
    NodeKeyBase64 = "DISTRIBUTE_NODE_KEY_BASE64",
    Crl = "DISTRIBUTE_CRL",
    CrlBase64 = "DISTRIBUTE_CRL_BASE64",
    CertNames = "DISTRIBUTE_CERT_NAMES",
    SharedSecrets = "DISTRIBUTE_SHARED_SECRETS",
}

impl Setting {
    pub(super) fn of_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|setting| setting.name() == name)
    }

    /// Returns the setting of which an unknown name is probably a misspelling.
    pub(super) fn resembling(name: &str) -> Option<Self> {
        // Kubernetes adds such variables for each service.
        if name.ends_with("_PORT") || name.len() > MAX_PRINTED_LEN {
            return None;
        }
        let name = name.to_ascii_uppercase();
        let stem = ["_FILE", "_PATH"].into_iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(&name);
        let distances = [&*name, stem].into_iter().flat_map(|name| {
            Self::ALL.iter().map(move |setting| (strsim::osa_distance(name, setting.name()), *setting))
        });
        let is_near =
            |(edits, setting): &(usize, Self)| *edits <= 1 + usize::from(setting.name().len() >= PREFIX.len() + 8);
        // `DISTRIBUTE_COOKIE` takes no path.
        let meant = distances.filter(is_near).min()?.1;
        Some(if meant == Self::Cookie && stem != name { Self::CookieFile } else { meant })
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Returns whether an unknown name looks like one of ours. Any other text before a `=` may be a part of a secret.
pub(super) fn is_printable(name: &str) -> bool {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_');
    let has_secret = name.strip_prefix(Setting::Cookie.name()).is_some_and(|rest| rest.len() > "_FILES".len());
    name.starts_with(PREFIX) && name.len() <= MAX_PRINTED_LEN && is_plain && !has_secret
}
