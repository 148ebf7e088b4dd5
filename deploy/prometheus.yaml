# Scrapes all nodes behind a DNS name, such as the headless service in kubernetes.yaml. For hosts with fixed addresses,
# use `static_configs`.
scrape_configs:
  - job_name: gateway
    scrape_interval: 15s
    dns_sd_configs:
      - names: [gateway-nodes]
        type: A
        port: 8080
      - names: [gateway-nodes]
        type: AAAA
        port: 8080
