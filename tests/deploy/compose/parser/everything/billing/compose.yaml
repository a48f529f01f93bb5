services:
  invoices:
    build: { args: [TAG] }
    image: invoices:$TAG
    environment: [TAG, GREETING]
    volumes: [./templates:/templates]
