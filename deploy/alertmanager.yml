# Sorts the alerts by urgency. To be notified, add email_configs, webhook_configs or the like to the two receivers.
route:
  group_by: [job, alertname]
  receiver: ticket
  # With the default of 30 s, the warning about an RPO of a minute could arrive after that RPO is missed.
  group_wait: 5s
  repeat_interval: 24h
  routes:
    - matchers: [severity="critical"]
      receiver: page
      repeat_interval: 1h

receivers:
  - name: page
  - name: ticket

inhibit_rules:
  # Without a primary, these are only symptoms.
  - source_matchers: [alertname="MainstayNoPrimary"]
    target_matchers: ['alertname=~"MainstayRequestsFailing|MainstayWritesBlocked|MainstayWritesSlow"']
    equal: [job]
  # A page replaces the ticket for the same objective.
  - source_matchers: [alertname="MainstayRpoViolated"]
    target_matchers: [alertname="MainstayRpoAtRisk"]
    equal: [job]
  - source_matchers: [alertname="MainstayRtoViolated"]
    target_matchers: [alertname="MainstayRtoAtRisk"]
    equal: [job]
