//! Renews members' certificates and addresses through a holder of the CA key, and rotates that key (the trust root).
//!
//! A member sends a signed request (its "need") and gets a "grant": fresh certificates, its entry with new addresses,
//! and, if it is on an earlier root, the current root with the member list. So one exchange serves a peer without the
//! key, a peer whose certificate has expired, and a peer that missed any number of rotations. `votes` says why a new
//! root is believed.
//! `docs/development/decisions/21-trust-root.md` explains the design.

mod grants;
mod messages;
mod rotate;
mod seal;
#[cfg(test)]
mod tests;
mod upkeep;
mod votes;

use std::sync::{Arc, Mutex, Weak};

use async_trait::async_trait;
pub use messages::Status;
use messages::{Answer, QUESTION, Question, Signed, answer_to, decode, encode};
use ring::rand::{SecureRandom, SystemRandom};
use seal::SealKey;
use starling_base::PeerName;
use starling_base::lock;
use starling_base::text::words;
use starling_os::task;
use starling_transport::{Identity, IdentityError, JoinHandler, Net, NetError};
pub use votes::{TRUST_ROWS, members_digest};

use crate::members::{MemberList, Members, MembersError};
use crate::mesh::NowFn;
use crate::tokens::TokenIssuer;

/// Why a renewal or a rotation failed. The trust root is then unchanged.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// The request breaks a rule.
    #[error("{0}")]
    Invalid(String),
    /// Another member said no.
    #[error("{0} refused: {1}")]
    Refused(PeerName, String),
    /// The signature is not that of any member.
    #[error("{0} is not on the peer list, or has another key there")]
    Unknown(PeerName),
    /// The signature is that of a removed member.
    #[error("{0} was removed from this mesh")]
    Removed(PeerName),
    /// This peer cannot tell a genuine rotation from a forged one.
    #[error(
        "{0}. Get the fingerprint from `starling trust show` on a peer that you trust, and run `starling trust accept FINGERPRINT` here"
    )]
    NotEndorsed(String),
    /// Bytes that cannot be read or written.
    #[error("malformed message about the trust root: {0}")]
    Malformed(String),
    /// Keys and certificates.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The member list.
    #[error(transparent)]
    Members(#[from] MembersError),
    /// The network.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The disk.
    #[error("cannot write to the store: {0}")]
    Store(#[from] std::io::Error),
}

/// What the service is made of.
pub struct TrustParts {
    /// The transport, with this peer's identity.
    pub net: Net,
    /// The member list, whose store also holds this service's rows.
    pub members: Arc<Members>,
    /// The issuer of join tokens. A rotation of the root revokes all of them.
    pub issuer: Arc<TokenIssuer>,
    /// The addresses that this peer's entry should have.
    pub addresses: Vec<String>,
    /// The peer's clocks.
    pub now: NowFn,
}

/// The service. [`Trust::run`] keeps this peer and its neighbours up to date.
pub struct Trust {
    parts: TrustParts,
    /// Held while a vote (this peer's endorsement of a new root), a grant or a new root is made or taken. It is held
    /// across writes to the disk.
    changing: Mutex<()>,
    state: Mutex<TrustState>,
}

#[derive(Default)]
struct TrustState {
    /// The key that decrypts the next CA key that is sent to this peer.
    recipient: Option<SealKey>,
    /// The fingerprint of a root that the operator vouches for.
    accepted: Option<[u8; 32]>,
    /// Changes of this peer's addresses since it started or its root changed.
    readdressed: u32,
    /// Why this peer has not got the certificate or the addresses that it needs.
    unmet: Option<String>,
    /// Why this peer has not followed a rotation.
    behind: Option<String>,
}

fn no_randomness() -> TrustError {
    TrustError::Invalid("the operating system provides no random numbers".into())
}

fn unexpected() -> TrustError {
    TrustError::Malformed("the answer does not fit the question".into())
}

impl Trust {
    /// Makes the service, and has it answer on the trust channel.
    pub fn start(parts: TrustParts) -> Arc<Self> {
        let trust = Arc::new(Self { parts, changing: Mutex::default(), state: Mutex::default() });
        trust.parts.net.set_trust_handler(Some(Arc::new(Handler(Arc::downgrade(&trust)))));
        trust
    }

    /// This peer's identity, which has the current root.
    pub fn identity(&self) -> &Identity {
        self.parts.net.identity()
    }

    pub(crate) fn issuer(&self) -> &TokenIssuer {
        &self.parts.issuer
    }

    /// The member list.
    pub fn members(&self) -> Arc<MemberList> {
        self.parts.members.list()
    }

    /// Why this peer cannot renew its certificate, change its addresses or follow a rotation, if that is so.
    pub fn problem(&self) -> Option<String> {
        let state = lock(&self.state);
        state.behind.clone().or_else(|| state.unmet.clone())
    }

    /// Whether the current root signed this certificate for the key in the entry of the peer that it names. Of removed
    /// members, only this peer itself counts, so that its operator can still ask it.
    pub fn vouches_for(&self, certificate: &[u8]) -> bool {
        let Some((name, key)) = self.identity().subject_of(certificate) else { return false };
        let is_own = name == *self.identity().name();
        self.members().entry(&name).is_some_and(|entry| entry.public_key == key && (is_own || !entry.removed))
    }

    fn status(&self) -> Result<Status, TrustError> {
        Ok(Status {
            root: self.identity().root().number,
            promised: votes::promised(self.identity(), self.parts.members.kv())?,
            certificate_until: self.identity().validity().1,
            renewal_due: self.renewal_due(),
        })
    }

    /// Whether this peer must ask for a new certificate. A key holder never must: the transport renews its certificate.
    fn renewal_due(&self) -> bool {
        self.identity().ca_key().is_none() && self.identity().renewal_due((self.parts.now)().wall)
    }

    /// Runs work that may wait for the disk. It runs to its end even if the caller goes away.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, TrustError> + Send + 'static,
    ) -> Result<T, TrustError> {
        let trust = self.clone();
        task::spawn_blocking(move || work(&trust)).await.map_err(|_| NetError::Stopping)?
    }

    fn sign_question(&self, question: &Question) -> Result<Vec<u8>, TrustError> {
        let mut nonce = [0; 16];
        SystemRandom::new().fill(&mut nonce).map_err(|_| no_randomness())?;
        encode(&Signed::new(self.identity(), QUESTION, &(nonce, question))?)
    }

    /// Verifies the signed answer to a question, and returns its sender and its content.
    fn read_answer(&self, question: &[u8], answer: &[u8]) -> Result<(PeerName, Answer), TrustError> {
        if answer.is_empty() {
            let why = "the other peer does not have this one on its peer list, or runs an older version";
            return Err(TrustError::Invalid(why.into()));
        }
        let signed: Signed = decode(answer)?;
        match signed.open(&self.members(), &answer_to(question))? {
            Answer::Refused(why) => Err(TrustError::Refused(signed.by, words(&why, 400))),
            answer => Ok((signed.by, answer)),
        }
    }

    async fn ask(&self, peer: &PeerName, question: &Question) -> Result<Answer, TrustError> {
        let question = self.sign_question(question)?;
        let (by, answer) = self.read_answer(&question, &self.parts.net.ask_trust(peer, &question).await?)?;
        if by == *peer { Ok(answer) } else { Err(unexpected()) }
    }

    /// Answers a signed question. A sender that is not on the member list gets no answer.
    async fn serve(self: &Arc<Self>, bytes: &[u8]) -> Option<Vec<u8>> {
        let signed: Signed = decode(bytes).ok()?;
        let answer = match signed.open::<([u8; 16], Question)>(&self.members(), QUESTION) {
            Ok((_nonce, question)) => self.answer(signed.by, question).await,
            Err(removed @ TrustError::Removed(_)) => Err(removed),
            Err(_) => return None,
        };
        let answer = answer.unwrap_or_else(|error| Answer::Refused(error.to_string()));
        encode(&Signed::new(self.identity(), &answer_to(bytes), &answer).ok()?).ok()
    }

    async fn answer(self: &Arc<Self>, from: PeerName, question: Question) -> Result<Answer, TrustError> {
        match question {
            Question::Status => {
                self.blocking(|trust| Ok(Answer::Status { status: trust.status()?, need: trust.need()? }))
                    .await
            }
            Question::Endorse(proposal) => {
                self.blocking(move |trust| trust.endorse(&from, &proposal)).await.map(Answer::Endorsed)
            }
            Question::Renew { need, forwarded: true } => {
                self.blocking(move |trust| trust.grant(&need)).await.map(Answer::Grant)
            }
            Question::Renew { need, forwarded: false } => self.obtain(need).await.map(Answer::Grant),
            Question::Deliver(grant) => {
                let taken = self.blocking(move |trust| trust.take(&grant)).await;
                // This peer may be unable to ask anybody, and so learn in no other way that it needs its operator.
                if let Err(error @ TrustError::NotEndorsed(_)) = &taken {
                    note(&mut lock(&self.state).behind, error);
                }
                taken.map(|()| Answer::Done)
            }
        }
    }
}

/// Keeps a problem for `doctor`, and logs it unless it is the same as before.
fn note(problem: &mut Option<String>, error: &TrustError) {
    let text = error.to_string();
    if problem.replace(text.clone()).as_ref() != Some(&text) {
        tracing::warn!("cannot update this peer's certificate, addresses or trust root: {text}");
    }
}

/// The transport holds the handler and the service holds the transport, so a strong reference would keep both forever.
struct Handler(Weak<Trust>);

#[async_trait]
impl JoinHandler for Handler {
    async fn handle(&self, request: Vec<u8>) -> Vec<u8> {
        let Some(trust) = self.0.upgrade() else { return Vec::new() };
        trust.serve(&request).await.unwrap_or_default()
    }
}
