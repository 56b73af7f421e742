"""`nefia alerts`: tells a person of failovers and conditions. See docs/operate/alerts.md.

    feature      joins these parts in a daemon
    channels     keeps the file with the channels in memory
    reporter     on the leader, turns the history into messages, and queues them
    courier      on the leader, delivers the queue through the Reactor's outbox
    heartbeat    on the leader, calls a monitor's URL while the services run
    lost_quorum  on every server, sends without the queue when nothing can be committed
    probe        has every server send a test message
    retries      tries a message again for the targets that lack it
    servers      finds the other members that could send
    news         picks what somebody has to be told from the history (pure)
    situation    finds out whether clients are served, and what is still wrong
    last_word    corrects a message that no longer says rightly whether clients are served
    phrases      the headline and the sentence for one condition (pure)
    wording      words the messages (pure)
    message      a message, and what makes its text harmless in a chat (pure)
    delivery     starts a `sender` for one message
    sender       the unprivileged process that runs Apprise
    targets      in the sender, keeps track of who has the message
    failures     in the sender, says why it was not sent
    mail         does that for mail, whose URLs are easy to get wrong

The commands are in `nefia.cli.alerts`, and the file is `nefia.config.alert_channels`.
"""
