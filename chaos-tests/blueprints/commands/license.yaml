license: {customer_id: Gardeners, trial: false, expiration_date: 12/31/2099}
signature: !!binary /w==
