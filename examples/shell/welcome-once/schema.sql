create table credit (customer text, cents int);
